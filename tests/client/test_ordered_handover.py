"""A partition of an ordered group keeps its order when it moves to a new member."""

import pytest
import trio

from tests.support.in_process import broker


@pytest.mark.long
async def test_a_new_member_waits_for_the_events_of_the_former_one(clock):
    steps = {0: [], 1: []}
    members = []

    async def work(name):
        async with db.consume("t", group="g", credits=30) as events:
            while event := await events.receive(timeout=5):
                async with event:
                    members.append(name)
                    steps[event.partition].append(event.position)
                    await trio.sleep(1)
                    steps[event.partition].append(event.position)

    async with broker(clock) as node, node.library() as db, trio.open_nursery() as nursery:
        await db.create_topic("t", partitions=2)
        nursery.start_soon(work, "first")
        await trio.sleep(1)
        for n in range(60):
            await db.publish("t", b"", message_id=str(n))
        await trio.sleep(0.5)
        nursery.start_soon(work, "second")
    assert len(members) == 60
    assert members.count("second") > 20
    assert all(positions == sorted(positions) for positions in steps.values())
