"""What partitions share in the commit loop: fsyncs, commits and turns."""

from array import array
from itertools import count

import pytest
import trio

from chronosdb.node.partition.delivering.dispatcher import Dispatcher
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.counters import DiskCounters
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.testing.threads import InlineThreads
from chronosdb.wal import Draft, Journal, Log, LogFailed, LogOptions
from chronosdb.wal.journal import ENTRY_BYTES_MAX
from chronosdb.wire import messages as m
from tests.support.in_process import broker, topic_broker
from tests.support.raw_client import event


def fsyncs(node):
    """Count the fsyncs since the last call."""
    count = node.disk.calls.count("fdatasync")
    node.disk.calls.clear()
    return count


async def publish_to_all(client, partitions, name):
    sent = [await client.publish_later(event(name), partition=n) for n in range(partitions)]
    for request in sent:
        await client.reply(request)


async def delivered(node, client):
    """Return a delivery of a partition that has begun to use the journal."""
    await client.subscribe()
    for name in "abc":
        await client.publish(event(name))
    last = (await client.events(3))[-1]
    fsyncs(node)
    return last


async def post_background_ack(client, one):
    runs = array("q", (one.position, one.position + 1))
    request = client.number()
    await client.post(
        m.Ack(request, one.subscription, 0, memoryview(runs.tobytes()), background=True)
    )
    return request


@pytest.mark.long
async def test_partitions_share_an_fsync(clock):
    async with topic_broker(clock, partitions=24) as (node, client):
        await publish_to_all(client, 24, "allocates space")
        node.threads.delay_s = lambda: 0.001
        fsyncs(node)
        await publish_to_all(client, 24, "shared")
        assert fsyncs(node) <= 2


async def test_the_next_commit_is_staged_during_an_fsync_and_needs_its_own(clock):
    async with topic_broker(clock, partitions=2) as (node, client):
        await publish_to_all(client, 2, "allocates space")
        node.threads.delay_s = lambda: 0.005
        first = await client.publish_later(event("first"), partition=0)
        await trio.sleep(0.002)
        second = await client.publish_later(event("second"), partition=1)
        await trio.sleep(0.001)
        log = node.node.mode.partition_manager.open_partitions()[1]._committer._log
        assert log.next_offset == 2
        await client.reply(first)
        assert log.synced_lsn < log.end_lsn
        await client.reply(second)
        await node.crash()
        await node.start()
        assert (await (await node.connect()).get("second", partition=1)).offset == 1


async def test_commits_go_on_while_a_trim_deletes_files(clock):
    async with topic_broker(clock) as (node, client):
        await delivered(node, client)
        with node.threads.held("drop_before"):
            await node.wait(31_000)
            with trio.fail_after(0.001):
                await client.publish(event("meanwhile"))
        await node.wait(1)
        await node.crash()
        await node.start()
        assert (await (await node.connect()).get("meanwhile")).offset == 3


async def test_a_partition_commits_while_a_trim_syncs_its_log(clock):
    async with topic_broker(clock) as (node, client):
        await delivered(node, client)
        with node.threads.held("write_back"):
            await node.wait(31_000)
            with trio.fail_after(0.001):
                await client.publish(event("meanwhile"))
        await node.wait(1)
        [partition] = node.node.mode.partition_manager.open_partitions()
        assert partition._committer._log._reader.staged is None
        await node.crash()
        await node.start()
        assert (await (await node.connect()).get("meanwhile")).offset == 3


async def test_a_direct_write_waits_while_a_trim_syncs_its_log(clock):
    async with topic_broker(clock) as (node, client):
        await delivered(node, client)
        [partition] = node.node.mode.partition_manager.open_partitions()
        with node.threads.held("write_back"):
            await node.wait(31_000)
            large = await client.publish_later(event("large", payload=bytes(ENTRY_BYTES_MAX)))
            await node.wait(1)
            assert partition._committer._log.next_offset == 3
        await client.reply(large)


@pytest.mark.long
async def test_a_steady_load_never_waits_for_an_allocation(clock):
    async with topic_broker(clock) as (node, client):
        await delivered(node, client)
        [partition] = node.node.mode.partition_manager.open_partitions()
        direct_writes = dict(partition.counters.disk.direct_writes)
        with node.threads.held("reserve"), trio.fail_after(0.001):
            for n in range(300):
                await client.publish(event(f"e{n}", payload=bytes(1000)))
        assert partition.counters.disk.direct_writes == direct_writes


async def test_a_sender_passes_a_backlog_of_background_work(clock):
    async with broker(clock, start=False) as node, trio.open_nursery() as nursery:
        loop = CommitLoop(node.environment(), DiskCounters())
        order = []
        loop.background.soon(lambda: loop.senders.soon(lambda: order.append("sender")))
        for n in range(200):
            loop.background.soon(lambda n=n: order.append(n))
        nursery.start_soon(loop.run)
        await node.wait(1)
        assert order.index("sender") < 16
        assert len(order) == 201
        nursery.cancel_scope.cancel()


async def test_a_large_write_holds_up_no_other_partition(clock):
    async with topic_broker(clock, partitions=2) as (node, client):
        await publish_to_all(client, 2, "allocates space")
        lock = node.node.mode.partition_manager.open_partitions()[0].log_lock
        async with lock:
            large = await client.publish_later(event("large", payload=bytes(ENTRY_BYTES_MAX)))
            with trio.fail_after(0.001):
                await client.publish(event("small"), partition=1)
        await client.reply(large)


async def test_an_awaited_ack_is_committed_at_once(clock):
    async with topic_broker(clock) as (node, client):
        one = await delivered(node, client)
        with trio.fail_after(0.001):
            await client.ack(one)
        assert fsyncs(node) == 1


async def test_a_rare_background_ack_shares_the_next_commit(clock):
    async with topic_broker(clock) as (node, client):
        request = await post_background_ack(client, await delivered(node, client))
        with trio.fail_after(0.001):
            await client.publish(event("next"))
            await client.reply(request)
        assert fsyncs(node) == 1


async def test_a_background_ack_is_committed_alone_within_250_ms(clock):
    async with topic_broker(clock) as (node, client):
        request = await post_background_ack(client, await delivered(node, client))
        with trio.fail_after(0.251):
            await client.reply(request)
        assert fsyncs(node) == 1


async def test_frequent_background_acks_let_a_publish_pass_but_no_other_write(clock):
    async with topic_broker(clock) as (node, client):
        await post_background_ack(client, await delivered(node, client))
        await client.publish(event("shares its commit"))
        request = await post_background_ack(client, await client.next_event())
        await client.publish(event("passes"))
        [partition] = node.node.mode.partition_manager.open_partitions()
        assert partition.deliveries.progress("g").lag == 4
        with trio.fail_after(0.001):
            await client.subscribe("new")
            await client.reply(request)


async def test_leaving_a_group_does_not_wait_out_its_background_acks(clock):
    async with topic_broker(clock) as (node, _), node.library() as db:
        await db.publish("t", b"one")
        with trio.fail_after(0.05):
            async with db.consume("t", group="g") as events:
                (await anext(aiter(events))).ack_nowait()
                await trio.sleep(0.01)
        [partition] = node.node.mode.partition_manager.open_partitions()
        assert partition.deliveries.progress("g").lag == 0


async def test_groups_without_members_are_not_visited(clock, monkeypatch):
    visited = set()
    serve = Dispatcher._serve

    def noted(self, group, now_ms):
        visited.add(group.name)
        return serve(self, group, now_ms)

    monkeypatch.setattr(Dispatcher, "_serve", noted)
    async with topic_broker(clock) as (node, client):
        await client.unsubscribe(await client.subscribe("abandoned"))
        await client.subscribe("live")
        await node.wait(100)
        visited.clear()
        await client.publish(event("a"))
        await client.ack(await client.next_event())
        assert visited == {"live"}
        await client.subscribe("abandoned")
        assert (await client.next_event()).message_id == "a"


async def test_a_cancelled_close_deletes_no_entry_whose_log_is_not_synced(clock):
    """A shutdown timeout cancels `close`, and the loop lives on for a moment."""
    async with broker(clock, start=False) as node, trio.open_nursery() as nursery:
        log = Log.open(node.disk, "/log", LogOptions(), log_id=bytes(16))
        lock = LogLock()
        log.reserve(1000)
        flushed_at_removal = []
        journal = Journal(
            node.disk,
            "/journal",
            LogOptions(),
            0,
            on_synced=lambda _: None,
            remove=lambda _: flushed_at_removal.append(log.flushed_lsn),
        )
        journal.reserve()
        loop = CommitLoop(node.environment(), DiskCounters())
        loop.use(journal)
        nursery.start_soon(loop.run)
        loop.writers.soon(loop.ask_for_journal)
        await node.wait(1)
        journal.append(log, [Draft(1, 0, [b"x"])], 0)
        loop.writers.soon(lambda: loop.commit(log, lock, lambda: None))
        await node.wait(1)
        async with lock:
            with trio.move_on_after(1):
                async with trio.open_nursery() as closing:
                    closing.start_soon(loop.close)
        await node.wait(60_000)
        assert flushed_at_removal == [log.end_lsn]
        nursery.cancel_scope.cancel()


async def test_a_failed_commit_releases_its_logs(clock):
    async with broker(clock, start=False) as node, trio.open_nursery() as nursery:
        log = Log.open(node.disk, "/log", LogOptions(), log_id=bytes(16))
        lock = LogLock()
        log.reserve(1000)
        journal = Journal(
            node.disk, "/journal", LogOptions(), 0, on_synced=lambda _: None, remove=lambda _: None
        )
        journal.reserve()
        loop = CommitLoop(node.environment(), DiskCounters())
        loop.use(journal)

        async def run():
            with pytest.RaisesGroup(LogFailed):
                await loop.run()

        def append():
            journal.append(log, [Draft(1, 0, [b"x"])], 0)
            loop.commit(log, lock, pytest.fail)
            node.disk.fail_at(1)

        nursery.start_soon(run)
        loop.writers.soon(loop.ask_for_journal)
        await node.wait(1)
        loop.writers.soon(append)
        await node.wait(1)
        assert not lock.is_held


@pytest.mark.parametrize(
    ("work_s", "fsyncs_s", "expected"),
    [
        (0.001, (0, 0.002, 0.002, 0), [20, 8, 0, 19]),
        (0.003, (0.002, 0.002), [20, 20]),
        (0.02, (0.01, 0.01), [8, 0]),
    ],
)
async def test_the_event_loop_blocks_for_commits_unless_the_disk_is_the_bottleneck(
    clock, monkeypatch, work_s, fsyncs_s, expected
):
    cpu_s = count(step=work_s)
    blocked = []

    def start_commit(_, write, done, *, block):
        blocked.append(block)
        done(write())

    monkeypatch.setattr(InlineThreads, "start_commit", start_commit)
    monkeypatch.setattr(InlineThreads, "loop_cpu_s", lambda _: next(cpu_s))
    async with topic_broker(clock) as (node, client):

        async def blocked_of_20(fsync_s):
            node.disk.overheard = lambda call, *_: clock.jump(fsync_s * (call == "fdatasync"))
            blocked.clear()
            for _ in range(20):
                await client.publish(event(f"e{client.number()}"))
            return sum(blocked)

        await blocked_of_20(0)
        assert [await blocked_of_20(s) for s in fsyncs_s] == expected
