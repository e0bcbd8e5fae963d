"""Publishers are slowed down while checkpoints lag; everything else continues."""

import pytest
import trio

from chronosdb.node.partition.views import dedup_memory
from chronosdb.node.partition.writing import checkpointer
from chronosdb.wire.errors import Overloaded
from tests.node.partition.support import saved_ids
from tests.support.in_process import topic_broker
from tests.support.raw_client import event

#: The limit is then 1 MiB of log, or 4,096 events.
SMALL = {"checkpoint_bytes": 64 * 1024}


@pytest.fixture(autouse=True)
def no_minimum_limit(monkeypatch):
    monkeypatch.setattr(checkpointer, "_LAG_MIN_BYTES", 0)


async def reach_limit(client, count=1, size=256 * 1024, prefix=""):
    for batch in range(4):
        await client.publish(
            *(event(f"{prefix}{batch}-{n}", 2**42, bytes(size)) for n in range(count))
        )


@pytest.mark.parametrize(("count", "size"), [(1, 256 * 1024), (1024, 0)], ids=["bytes", "events"])
async def test_publishes_are_refused_until_the_checkpoint_ends(clock, count, size):
    async with topic_broker(clock, **SMALL) as (node, client):
        with node.threads.held("write"):
            await reach_limit(client, count, size)
            with pytest.raises(Overloaded, match="checkpoints of topic 't' lag"):
                await client.publish(event("late"))
        await node.wait(1)
        assert (await client.publish(event("late"))).first_offset == 4 * count


async def test_events_fire_and_are_acked_at_the_limit(clock):
    async with topic_broker(clock, **SMALL) as (node, client):
        await client.publish(event("soon", node.now_ms + 1000))
        with node.threads.held("write"):
            await reach_limit(client)
            await client.subscribe()
            got = await client.next_event()
            assert got.arrived_ms == got.schedule_ts
            await client.ack(got)


@pytest.mark.long
async def test_the_client_library_waits_for_the_checkpoint(clock):
    async with topic_broker(clock, **SMALL) as (node, client), node.library() as db:
        async with trio.open_nursery() as nursery:
            with node.threads.held("write"):
                await reach_limit(client)
                nursery.start_soon(lambda: db.publish("t", b"", message_id="late"))
                await node.wait(2000)
                assert await db.get("t", "late") is None
        assert await db.get("t", "late") is not None


@pytest.mark.long
async def test_nothing_is_refused_while_checkpoints_keep_up(clock):
    async with topic_broker(clock, **SMALL) as (node, client):
        node.threads.delay_s = lambda: 0.001
        for prefix in "abc":
            await reach_limit(client, prefix=prefix)
        assert (await client.publish(event("last"))).first_offset == 12


async def test_a_checkpoint_begins_early_when_the_node_has_too_many_unsaved_ids(clock, monkeypatch):
    monkeypatch.setattr(dedup_memory, "_UNSAVED_MIN", 1)
    monkeypatch.setattr(dedup_memory, "_UNSAVED_MAX", 4)
    async with topic_broker(clock) as (node, client):
        await client.create_topic("other")
        await client.publish(*map(event, "xy"), topic="other")
        for name in "abcd":
            await client.publish(event(name))
            await node.wait(1)
        assert saved_ids(node, *"abcd") == [*"abc"]
