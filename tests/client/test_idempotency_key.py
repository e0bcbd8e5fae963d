"""`idempotency_key`, which lets a caller repeat a replacing publish."""

from functools import partial

import pytest

from chronosdb.client import Event, InvalidArgument
from tests.support.in_process import broker


async def test_a_repeated_call_does_not_undo_a_later_replacement(clock):
    async with broker(clock) as node, node.library() as db, node.library("other") as other:
        await db.create_topic("t")
        put = {"message_id": "cart", "after": 60, "replace": True}
        first = await db.publish("t", b"1", idempotency_key="one", **put)
        await db.publish("t", b"2", idempotency_key="two", **put)
        await node.stop()
        await node.start()
        assert await other.publish("t", b"1", idempotency_key="one", **put) == first
        assert [event.payload async for event in db.pending("t")] == [b"2"]


@pytest.mark.long
async def test_a_key_covers_only_the_same_ids(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", 2)
        replace = partial(db.publish_many, "t", replace=True, idempotency_key="k")
        for names in ("abcd", "abcd", "efgh"):
            await replace([Event(payload=b"", message_id=name) for name in names])
        assert sorted([event.message_id async for event in db.replay("t")]) == list("abcdefgh")


@pytest.mark.parametrize(
    ("key", "replace"), [("k", False), ("", True), (7, True), ("k" * 257, True)]
)
async def test_a_useless_key_is_refused(clock, key, replace):
    async with broker(clock) as node, node.library() as db:
        with pytest.raises(InvalidArgument, match="idempotency_key"):
            await db.publish("t", b"", message_id="a", replace=replace, idempotency_key=key)
