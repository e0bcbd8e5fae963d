"""`max_wait` and `if_pending`: batches, repeats and errors. `tests/spec` has their other rules."""

import pytest
import trio

from chronosdb.client import Event, InvalidArgument
from chronosdb.wire.limits import MAX_PAYLOAD_BYTES
from tests.support.http_api import Api
from tests.support.in_process import START_MS, topic_broker

LATER = START_MS + 60_000


def events(names):
    return [Event(payload=b"", message_id=name, schedule_ts=LATER) for name in names]


async def test_an_id_that_keeps_changing_fires_once_per_max_wait(clock):
    async with topic_broker(clock) as (node, _), node.library() as db:
        for n in range(10):
            await db.publish("t", b"%d" % n, message_id="a", after=5, replace=True, max_wait=3.5)
            await trio.sleep(1)
        assert [one.payload async for one in db.replay("t", by="fired")] == [b"3", b"7"]


@pytest.mark.long
async def test_the_effects_of_one_transaction_inherit_and_keep(clock):
    async with topic_broker(clock) as (node, _), node.library() as db:
        async with db.transaction() as tx:
            tx.publish(
                "t", bytes(MAX_PAYLOAD_BYTES), message_id="a", at=LATER, replace=True, max_wait=5
            )
            tx.publish("t", b"second", message_id="a", at=LATER, replace=True)
            tx.publish("t", b"third", message_id="a", if_pending="keep")
        await trio.sleep(6)
        assert [one.payload async for one in db.replay("t", by="fired")] == [b"second"]


async def test_a_repeat_of_a_partly_kept_batch_gets_the_first_answer_after_it_has_fired(clock):
    async with topic_broker(clock) as (node, _), node.library() as db:
        await db.publish_many("t", events("b"))
        options = {"if_pending": "keep", "idempotency_key": "call"}
        first = await db.publish_many("t", events("abca"), **options)
        assert [one.offset for one in first] == [1, 0, 2, 1]
        assert [one.state for one in first] == [None, "pending", None, "pending"]
        await node.wait(61_000)
        await node.crash()
        await node.start()
        assert await db.publish_many("t", events("abca"), **options) == first


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"max_wait": "1h"}, "set replace too"),
        ({"replace": True, "max_wait": 0}, "above 0"),
        ({"replace": True, "max_wait": "soon"}, "max_wait"),
        ({"replace": True, "max_wait": "8d"}, "dedup_window_ms"),
        ({"replace": True, "if_pending": "keep"}, "choose one"),
        ({"max_wait": 1, "if_pending": "keep"}, "choose one"),
        ({"if_pending": "skip"}, "if_pending"),
        ({"if_pending": "keep", "message_id": None}, "needs the message_id"),
    ],
)
async def test_contradictory_options_are_refused(clock, options, text):
    options = {"message_id": "a"} | options
    async with topic_broker(clock) as (node, _), node.library() as db:
        with pytest.raises(InvalidArgument, match=text):
            await db.publish("t", b"", **options)
        with pytest.raises(InvalidArgument, match=text):
            async with db.transaction() as tx:
                tx.publish("t", b"", **options)
        assert text in str(await Api(node).post("/topics/t/events", 400, payload="", **options))


async def test_a_keep_after_a_cancel_in_one_transaction_stores_its_event(db):
    await db.publish("t", b"first", message_id="a", at=LATER)
    async with db.transaction() as tx:
        tx.cancel("t", "a")
        tx.publish("t", b"second", message_id="a", at=LATER, if_pending="keep")
    assert [one.payload async for one in db.pending("t")] == [b"second"]


KEEP = {"message_id": "a", "if_pending": "keep", "until": "started"}


async def test_a_keep_does_not_count_on_an_event_that_has_expired(db):
    await db.create_group("t", "g", mode="shared")
    await db.publish("t", b"first", **KEEP, expires_after=1)
    await trio.sleep(2)
    assert not (await db.publish("t", b"second", **KEEP)).duplicate


async def test_a_keep_does_not_count_on_an_event_that_its_transaction_supersedes(db):
    await db.create_group("t", "g", mode="shared")
    await db.publish("t", b"first", message_id="a")
    async with db.transaction() as tx:
        tx.publish("t", b"second", message_id="a", replace=True, until="started", after=60)
        tx.cancel("t", "a")
        tx.publish("t", b"third", **KEEP)
    async with db.consume("t", group="g", mode="shared") as jobs:
        assert (await jobs.receive(2)).payload == b"third"
