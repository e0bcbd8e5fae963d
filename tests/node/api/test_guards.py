"""Publishes with a guard, and `get_many`."""

import pytest

from chronosdb.client import Conflict, Guard, InvalidArgument
from tests.node.fired.support import anywhere

LIKE = Guard({"task": "remind"})


async def publish(db, payload, guard, **options):
    options = {"message_id": "a", "after": 60, "meta": {"task": "remind"}} | options
    return await db.publish("t", payload, replace=True, guard=guard, **options)


async def test_a_pending_event_with_the_headers_is_replaced(db):
    for payload in (b"first", b"second"):
        await publish(db, payload, LIKE)
    assert [one.payload async for one in db.pending("t")] == [b"second"]


@pytest.mark.parametrize(
    ("guard", "options"), [(LIKE, {"meta": {"task": "close"}}), (LIKE, {"key": "a"}), (Guard(), {})]
)
async def test_any_other_pending_event_stays(node, db, guard, options):
    await publish(db, b"first", guard, **options)
    await node.stop()
    await node.start()
    with pytest.raises(Conflict, match="guard does not allow the pending event 'a'"):
        await publish(db, b"second", guard)
    assert (await db.get("t", "a")).payload == b"first"


async def test_an_event_that_has_ended_is_no_obstacle(db):
    await publish(db, b"first", Guard(), after=0)
    assert not (await publish(db, b"second", Guard())).duplicate


async def test_a_repeat_is_a_duplicate_after_its_event_has_fired(db):
    await publish(db, b"first", LIKE, after=0)
    assert (await publish(db, b"first", LIKE, after=0)).duplicate


@pytest.mark.long
@anywhere
async def test_an_id_that_must_be_absent_is_checked_in_its_partition(autojump_clock, start):
    async with start(autojump_clock) as db:
        await db.create_topic("other", 6)
        absent = [("missing", "x"), *(("other", name) for name in "bcdefg")]
        for name in "bcdefg":
            await db.publish("other", b"", message_id=name, after=60)
            with pytest.raises(Conflict, match=f"event '{name}' of topic 'other'"):
                await publish(db, b"", Guard(absent=absent))
            await db.cancel("other", name)
        assert not (await publish(db, b"", Guard(absent=absent))).duplicate


async def test_a_guard_needs_a_plain_replace(db):
    with pytest.raises(InvalidArgument, match="needs replace=True"):
        await db.publish("t", b"", message_id="a", guard=LIKE)


async def test_get_many_answers_as_get_does(db):
    await db.create_topic("wide", 4)
    for name, key in [("a", None), ("b", "ann"), ("c", "bob")]:
        await db.publish("wide", name, message_id=name, key=key, after=60)
    names = [(name, key) for name in "abcd" for key in (None, "ann")]
    expected = [await db.get("wide", name, key=key) for name, key in names]
    assert await db.get_many("wide", names) == expected
