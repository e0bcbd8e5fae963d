"""With `async_fsync`, a commit needs no thread, unless a write might block."""

import pytest
import trio

from chronosdb.testing.threads import InlineThreads
from chronosdb.wal.journal import ENTRY_BYTES_MAX
from tests.support.cluster_consumer import publish
from tests.support.in_process import topic_broker
from tests.support.raw_client import RawClient, event

pytestmark = pytest.mark.usefixtures("async_fsync")


@pytest.fixture
def started(monkeypatch):
    """Record the asynchronous fsyncs."""
    calls = []
    start = InlineThreads.start_sync

    def recorded(self, file, done):
        calls.append(file)
        return start(self, file, done)

    monkeypatch.setattr(InlineThreads, "start_sync", recorded)
    return calls


async def publish_some(client: RawClient, count: int = 30, payload: bytes = b"x") -> None:
    for _ in range(count):
        await client.publish(event(f"e{client.number()}", payload=payload))


@pytest.mark.long
async def test_an_asynchronous_commit_survives_a_power_cut(node, client, started):
    await publish_some(client)
    started.clear()
    await client.publish(event("last"))
    assert len(started) == 1
    await node.crash()
    await node.start()
    assert (await (await node.connect()).get("last")).offset == 30


@pytest.mark.long
async def test_large_groups_use_threads(client, started):
    await publish_some(client, payload=bytes(ENTRY_BYTES_MAX))
    assert not started


async def test_a_thread_makes_the_first_commit_after_a_pause(node, client, started):
    """The disk may have begun to hang meanwhile."""
    await publish_some(client)
    await node.wait(300)
    started.clear()
    await publish_some(client, 3)
    assert len(started) == 2


async def test_a_commit_that_the_kernel_refuses_to_sync_survives_a_power_cut(
    node, client, monkeypatch
):
    await publish_some(client)
    monkeypatch.setattr(InlineThreads, "start_sync", lambda *_: False)
    await client.publish(event("last"))
    await node.crash()
    await node.start()
    assert (await (await node.connect()).get("last")).offset == 30


async def test_an_unfinished_fsync_is_reported_and_holds_up_a_trim(node, client, db, monkeypatch):
    await publish_some(client)
    held = []
    calls = []
    with monkeypatch.context() as patch:
        patch.setattr(InlineThreads, "start_sync", lambda _, *sync: not held.append(sync))
        request = await client.publish_later(event("held"))
        await trio.sleep(0.01)
    node.disk.overheard = lambda *call: calls.append(call)
    await trio.sleep(40)
    assert "/journal" not in repr(calls)
    assert [one.kind for one in (await db.cluster.status()).problems] == ["disk_stalled"]
    node.threads.start_sync(*held.pop())
    await client.reply(request)
    await trio.sleep(1)
    assert "unlink" in repr(calls)


@pytest.mark.long
async def test_threads_are_used_for_a_minute_after_a_write_has_blocked(
    node, client, clock, started
):
    await publish_some(client)
    node.disk.overheard = lambda call, *_: clock.jump(0.2 if call == "pwrite" else 0)
    await client.publish(event("stalled"))
    node.disk.overheard = lambda *_: None
    started.clear()
    await publish_some(client, 100)
    assert not started
    await node.wait(60_000)
    await publish_some(client, 2)
    assert started


@pytest.mark.long
async def test_partitions_that_are_ready_together_do_not_sync_one_after_another(clock, started):
    async with topic_broker(clock, partitions=8) as (node, client):
        await publish_some(client)
        for partition in range(8):
            await client.publish(event("timer", node.now_ms + 200), partition=partition)
        started.clear()
        await node.wait(1000)
        assert len(started) == 1


@pytest.mark.long
async def test_a_cluster_node_leads_through_a_brief_stall(nodes):
    info = await nodes.topic(partitions=1)
    for n in range(20):
        await publish(nodes, 0, event(f"e{n}"))
    leader = nodes[info.leaders[0]]
    client = await leader.connect()
    with leader.threads.held("_write"):
        request = await client.publish_later(event("stalled"))
        await trio.sleep(2)
    await client.reply(request)
    assert nodes.any.view.topics["t"].leaders == info.leaders
