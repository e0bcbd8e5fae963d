"""After a restart or power cut, a node's state matches its log exactly (I1, I13)."""

from random import Random

import pytest

from chronosdb.node.partition.views import state as states
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.wal import KeyValue, MemoryKV
from tests.node.partition.support import restart
from tests.support.in_process import START_MS, Broker, topic_broker
from tests.support.partition_log import FIRST, open_log
from tests.support.raw_client import event

pytestmark = pytest.mark.usefixtures("segment_kind")

LOG_ID = FIRST.log_id


def recovered(node: Broker, views: KeyValue) -> PartitionState:
    """Recover the first partition's state from `views` and the node's log."""
    state = PartitionState(open_log(node.disk), LOG_ID, views.namespaced(LOG_ID), node.now_ms)
    state.recover()
    return state


def snapshot(state: PartitionState, ids: list[str]) -> dict[str, object]:
    due = state.timers.expire(2**62, 1 << 20)
    return {
        "timers": list(zip(due.due_ms.tolist(), due.offsets.tolist(), strict=True)),
        "pending": len(state.timers.pending),
        "groups": {name: (repr(g.cursor), g.retries) for name, g in state.groups.items()},
        "ids": state.dedup.find([i.encode() for i in ids]),
        "epoch": state.epoch,
        "lsn": state.applied_lsn,
    }


async def test_events_that_came_due_during_downtime_are_delivered(node, client):
    """Check guarantee I4."""
    await client.publish(event("b", START_MS + 9000), event("a", START_MS + 5000))
    await client.publish(event("later", START_MS + 60_000))
    await node.crash()
    await node.advance(30_000)
    await node.start()
    await client.reconnect()
    await client.subscribe()
    assert [d.message_id for d in await client.events(2)] == ["a", "b"]
    later = await client.next_event()
    assert later.message_id == "later"
    assert later.arrived_ms == START_MS + 60_000


async def test_events_that_fire_at_startup_belong_to_the_new_epoch(node, client):
    """A follower would reject a log whose epochs decrease."""
    await client.publish(event("a", START_MS + 5000))
    await node.crash()
    await node.advance(30_000)
    await node.start()
    log = open_log(node.disk)
    assert log.next_position == 1
    epochs = [record.epoch for record in log.scan()]
    assert epochs == sorted(epochs)


async def test_pending_events_survive_two_crashes_in_a_row(node, client):
    await client.publish(event("a", START_MS + 10_000))
    for _ in range(2):
        await node.crash()
        await node.start()
    await client.reconnect()
    await client.subscribe()
    assert (await client.next_event()).arrived_ms == START_MS + 10_000


@pytest.mark.long
async def test_twenty_restarts_lose_and_duplicate_nothing(node, client):
    await client.subscribe()
    for i in range(20):
        await client.publish(
            event(f"soon {i}", START_MS + 1000 * i), event(f"far {i}", START_MS + 10**6 + i)
        )
        got = await client.next_event()
        assert got.message_id == f"soon {i}"
        assert got.position == i
        assert got.attempt == 1
        await client.ack(got)
        await (node.stop() if i % 2 else node.crash())
        await node.start()
        await client.reconnect()
        await client.subscribe()
        assert await client.drain(100) == []
    await node.advance(START_MS + 10**6 - node.now_ms)
    assert [d.message_id for d in await client.events(20)] == [f"far {i}" for i in range(20)]


async def test_a_settled_event_stays_settled_over_a_crash(node, client):
    """Check guarantees I7 and I8."""
    await client.publish(*(event(f"e{i}") for i in range(5)))
    await client.subscribe()
    got = await client.events(5)
    await client.ack(got[0], got[3])
    await restart(node, client, "crash")
    await client.subscribe()
    assert [d.position for d in await client.drain(100)] == [1, 2, 4]


async def test_attempts_are_counted_over_a_restart(node, client):
    await client.publish(event("a"))
    await client.subscribe()
    await client.nack(await client.next_event(), delay_ms=10_000)
    due_ms = node.now_ms + 10_000
    await restart(node, client, "crash")
    await client.subscribe()
    again = await client.next_event()
    assert again.attempt == 2
    assert again.arrived_ms == due_ms


async def run_workload(node: Broker) -> list[str]:
    """Publish, ack and nack across several checkpoints, and return the ids used."""
    client = await node.connect()
    await client.subscribe("g", credit=1000)
    await client.subscribe("idle", credit=0, start="latest")
    ids = []
    for i in range(12):
        rows = [event(f"e{i}.{j}", node.now_ms + j * 7000) for j in range(12)]
        ids += [row.message_id.decode() for row in rows]
        await client.publish(*rows)
        got = await client.drain(4000)
        if got:
            await client.ack(*got[::2])
        for delivery in got[1::4]:
            await client.nack(delivery, delay_ms=3000 * i)
    return ids


@pytest.mark.long
@pytest.mark.parametrize("stop", ["crash", "stop"])
async def test_views_thrown_away_are_rebuilt_to_the_same_state(clock, stop):
    async with topic_broker(clock, checkpoint_interval_ms=5000) as (node, _):
        ids = await run_workload(node)
        await (node.stop() if stop == "stop" else node.crash(Random(1)))
        with_views = snapshot(recovered(node, node.views.store), ids)
        assert snapshot(recovered(node, MemoryKV()), ids) == with_views
        assert with_views["pending"] == len(with_views["timers"])
        assert with_views["timers"]
        assert all(offset is not None for offset in with_views["ids"])


@pytest.mark.long
async def test_checkpoints_during_a_rebuild_give_the_same_state(clock):
    async with topic_broker(clock, checkpoint_interval_ms=5000) as (node, _):
        ids = await run_workload(node)
        await node.crash(Random(1))
        with_views = snapshot(recovered(node, node.views.store), ids)
        views = MemoryKV()
        rebuilt = PartitionState(open_log(node.disk), LOG_ID, views.namespaced(LOG_ID), node.now_ms)
        rebuilt.recover(save_every=1)
        assert rebuilt.saved_lsn == rebuilt.applied_lsn
        assert snapshot(rebuilt, ids) == with_views
        assert snapshot(recovered(node, views), ids) == with_views


async def test_a_checkpoint_saves_the_work_of_reading_the_log(clock):
    async with topic_broker(clock, checkpoint_interval_ms=5000) as (node, client):
        await client.publish(event("a", START_MS + 10**6))
        await node.advance(6000)
        await client.publish(event("b", START_MS + 10**6))
        await node.crash(Random(0))
        state = recovered(node, node.views.store)
        assert state.saved_lsn < state.applied_lsn
        assert [i for i in (b"a", b"b") if state.dedup.find([i])] == [b"a", b"b"]
        await node.start()
        await node.stop()
        state = recovered(node, node.views.store)
        assert state.saved_lsn == state.applied_lsn


async def test_a_checkpoint_during_a_write_keeps_the_timers_that_are_being_fired(clock):
    """The timers have left the wheel, but their FIRE record is not durable yet."""
    async with topic_broker(clock, checkpoint_interval_ms=5000) as (node, client):
        await client.publish(event("near", START_MS + 8000))  # A later timer would keep its page.
        await node.advance(5000)
        await client.publish(event("changed", START_MS + 10**9))
        with node.threads.held("_write"):
            await node.advance(3000)
            await node.advance(5000)
            saved_views = node.views.store
            await node.crash(Random(0))
            node.views.store = saved_views
        await node.start()
        await client.reconnect()
        await client.subscribe()
        assert (await client.next_event()).message_id == "near"


@pytest.mark.parametrize("key", [b"timer:pending", b"group:g", b"meta"])
async def test_corrupt_views_are_rebuilt(node, client, key):
    await client.publish(event("a"), event("b", START_MS + 10_000))
    await client.subscribe()
    await client.ack(await client.next_event())
    await node.stop()
    store = node.views.store.namespaced(LOG_ID)
    raw = store.get(key)
    assert raw is not None
    store.write([(key, raw[:-1])])
    await node.start()
    await client.reconnect()
    await client.subscribe()
    assert (await client.next_event()).message_id == "b"
    assert (await client.get("a")).state == "fired"


async def test_views_of_another_layout_are_rebuilt(node, client, monkeypatch):
    await client.publish(event("a", START_MS + 10_000))
    await node.stop()
    monkeypatch.setattr(states, "_VIEWS_VERSION", 99)
    await node.start()
    await client.reconnect()
    await client.subscribe()
    assert (await client.next_event()).message_id == "a"
