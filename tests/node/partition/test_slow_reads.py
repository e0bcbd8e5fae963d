"""Slow reads make a partition slower, and never stop it (guarantee I26)."""

from functools import partial

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded
from tests.support.in_process import broker


class SlowReads:
    """Makes each of the event loop's reads outlast its wait, and counts them."""

    def __init__(self, node, monkeypatch, seconds=0.1):
        self.count = 0
        self._seconds = seconds
        monkeypatch.setattr(node.node._env.disk_watch, "_read_on_loop", self._begin)

    def _begin(self, read):
        raise ReadNeeded(partial(self._complete, read))

    async def _complete(self, read):
        self.count += 1
        read()
        await trio.sleep(self._seconds)


def batch(node, count):
    due_ms = node.now_ms + 10**9
    return [Event(payload=b"x", message_id=f"e{n}", schedule_ts=due_ms) for n in range(count)]


@pytest.mark.parametrize("seconds", [0.1, 3])
async def test_publishes_go_on_while_every_move_of_the_window_is_slow(clock, monkeypatch, seconds):
    async with broker(clock, dedup_window_ms=2000) as node, node.library() as db:
        await db.create_topic("t")
        reads = SlowReads(node, monkeypatch, seconds)
        for _ in range(5):
            await trio.sleep(1.5)
            with trio.fail_after(2 * seconds + 0.1):  # A turn for the timers may be ahead of it.
                await db.publish("t", b"x", after=3600)
        assert reads.count >= 5


@pytest.mark.long
async def test_a_repeated_batch_reads_each_block_of_ids_once(clock, monkeypatch):
    async with broker(clock) as node:
        events = batch(node, 4000)
        async with node.library() as db:
            await db.create_topic("t")
            await db.publish_many("t", events)
        await node.restart()
        reads = SlowReads(node, monkeypatch)
        async with node.library() as db:
            assert all(result.duplicate for result in await db.publish_many("t", events))
        assert 1 <= reads.count <= 3  # 21 blocks fit into one read. The others are the window's.


async def test_a_batch_that_is_searched_in_parts_finds_every_id(clock, monkeypatch):
    monkeypatch.setattr("chronosdb.node.partition.views.dedup._SEARCH_BATCH", 7)
    async with broker(clock) as node:
        events = batch(node, 50)
        async with node.library() as db:
            await db.create_topic("t")
            await db.publish_many("t", events[::2])
        await node.restart()
        SlowReads(node, monkeypatch)
        async with node.library() as db:
            results = await db.publish_many("t", events)
        assert [result.duplicate for result in results] == [True, False] * 25


async def test_timers_fire_while_every_load_of_them_is_slow(clock, monkeypatch):
    async with broker(clock, memory_budget_bytes=512) as node:
        async with node.library() as db:
            await db.create_topic("t")
            due_ms = node.now_ms + 60_000
            await db.publish_many(
                "t", [Event(payload=b"", schedule_ts=due_ms + n) for n in range(300)]
            )
        await node.restart()
        SlowReads(node, monkeypatch)
        with node.threads.held("read"):  # The loader, which would otherwise do the reading.
            await trio.sleep(120)
            async with node.library() as db:
                [stats] = (await db.stats()).topics
                assert stats.pending == 0


async def test_status_names_a_partition_that_commits_nothing(clock):
    async with broker(clock, dedup_window_ms=2000) as node, node.library(timeout_s=60) as db:
        await db.create_topic("t")
        await db.publish("t", b"x", after=3600)
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            with node.threads.held("read_on_loop"):
                nursery.start_soon(db.publish, "t", b"x")
                await trio.sleep(9)
                assert not (await db.cluster.status()).problems
                await trio.sleep(2)
                [problem] = (await db.cluster.status()).problems
        assert problem.kind == "partition_stalled"
        assert problem.topic == "t"
        assert "reading from disk" in problem.message
        assert not (await db.cluster.status()).problems
