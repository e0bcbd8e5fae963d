"""A commit blocks the event loop only if it should be brief."""

from __future__ import annotations

import pytest
import trio

from chronosdb.testing.threads import InlineThreads
from chronosdb.wal.journal import ENTRY_BYTES_MAX
from tests.support.cluster_consumer import publish
from tests.support.in_cluster import cluster
from tests.support.in_process import topic_broker
from tests.support.raw_client import RawClient, event


@pytest.fixture
def inline(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Record the calls that would block the event loop."""
    calls: list[object] = []
    run = InlineThreads.run_inline

    async def recorded(self, function, *args):
        calls.append(function)
        return await run(self, function, *args)

    monkeypatch.setattr(InlineThreads, "run_inline", recorded)
    return calls


async def publish_some(client: RawClient, count: int = 30, payload: bytes = b"x") -> None:
    for _ in range(count):
        await client.publish(event(f"e{client.number()}", payload=payload))


async def test_an_inline_commit_survives_a_power_cut(clock, inline):
    async with topic_broker(clock) as (node, client):
        await publish_some(client)
        inline.clear()
        await client.publish(event("last"))
        assert len(inline) == 1
        await node.crash()
        await node.start()
        assert (await (await node.connect()).get("last")).offset == 30


async def test_large_groups_use_threads(clock, inline):
    async with topic_broker(clock) as (_, client):
        await publish_some(client, payload=bytes(ENTRY_BYTES_MAX))
        assert not inline


async def test_a_slow_disk_uses_threads(clock, inline):
    async with topic_broker(clock) as (node, client):
        node.disk.overheard = lambda call, *_: clock.jump(0.002 if call == "fdatasync" else 0)
        await publish_some(client, 50)
        assert not inline


async def test_threads_are_used_for_a_minute_after_a_stall(clock, inline):
    async with topic_broker(clock) as (node, client):
        await publish_some(client)
        node.disk.overheard = lambda call, *_: clock.jump(0.2 if call == "fdatasync" else 0)
        await client.publish(event("stalled"))
        node.disk.overheard = lambda *_: None
        inline.clear()
        await publish_some(client, 100)
        assert not inline
        await node.wait(60_000)
        await publish_some(client, 1)
        assert inline


async def test_partitions_that_are_ready_together_do_not_sync_one_after_another(clock, inline):
    async with topic_broker(clock, partitions=8) as (node, client):
        await publish_some(client)
        for partition in range(8):
            await client.publish(event("timer", node.now_ms + 500), partition=partition)
        inline.clear()
        await node.wait(1000)
        assert len(inline) == 1


async def test_a_cluster_node_leads_through_a_brief_stall(clock):
    async with cluster(clock) as nodes:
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
