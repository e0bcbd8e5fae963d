"""Pausing and resuming the priorities of a Celery or Django queue."""

import random

import pytest

from chronosdb.client import InvalidArgument
from chronosdb.node.groups.priority_topics import exemption
from chronosdb.raft import GroupInfo
from chronosdb.wire import messages as m

QUEUES = [("celery", "t__p3", "t__p6"), ("django", "t.high", "t.low")]


async def create(db, group, *topics):
    for topic in topics:
        if topic != "t":
            await db.create_topic(topic)
        await db.create_group(topic, group, mode="shared")
        await db.publish(topic, b"")


async def delivering(db, group, *topics):
    """Return the topics that deliver their event, and check that their groups say the same."""
    found = set()
    for topic in topics:
        async with db.consume(topic, group=group, mode="shared") as events:
            if event := await events.receive(1):
                event.release()
                found.add(topic)
        assert (await db.group(topic, group)).controls.paused == (topic not in found)
    return found


@pytest.mark.long
@pytest.mark.parametrize(("group", "urgent", "later"), QUEUES)
async def test_a_priority_is_resumed_alone_while_its_queue_is_paused(
    node, db, group, urgent, later
):
    await create(db, group, "t", urgent)
    await db.pause_group("t", group, reason="maintenance")
    controls = await db.resume_group(urgent, group)
    assert not controls.paused
    assert not controls.pause_reason
    assert not (await db.create_group(urgent, group)).paused
    await create(db, group, later)
    await node.restart()
    assert await delivering(db, group, "t", urgent, later) == {urgent}
    timeline = (await (await node.connect()).call(m.ReadTimeline, None)).timeline
    assert {one.name for one in timeline.topics if one.paused} == {"t", later}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
async def test_pauses_and_resumes_in_any_order(db, seed):
    group, *priorities = QUEUES[seed % 2]
    topics = "t", *priorities
    await create(db, group, *topics)
    rng = random.Random(seed)
    own = set()
    held_by_queue = set()
    for _ in range(40):
        topic = rng.choice(topics)
        covered = set(topics) if topic == "t" else {topic}
        if rng.random() < 0.5:
            assert (await db.pause_group(topic, group)).paused
            (held_by_queue if topic == "t" else own).update(covered)
        else:
            assert not (await db.resume_group(topic, group)).paused
            own.discard(topic)
            held_by_queue -= covered
        assert await delivering(db, group, *topics) == set(topics) - own - held_by_queue


async def test_a_users_reason_is_never_taken_for_a_resume(db):
    await create(db, "celery", "t")
    with pytest.raises(InvalidArgument, match="is reserved"):
        await db.pause_group("t", "celery", reason=exemption(GroupInfo("t", "g", "shared", {}, 0)))
