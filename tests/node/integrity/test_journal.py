"""The commit journal on whole in-process nodes: its life cycle, and what damage to it costs."""

import errno

import pytest
import trio

from chronosdb.node.backup.recover import Condition
from chronosdb.node.integrity.standalone import JournalDamaged
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.state import saved_meta
from chronosdb.node.partition.writing import commit_loop
from chronosdb.wal import DataDir, Log, LogFailed, LogOptions
from chronosdb.wal.journal_replay import read_journal
from tests.node.backup.support import recover_node
from tests.node.integrity.support import PATIENT, kill, publish, roles, start, stored
from tests.support.data_loss import (
    COMMIT_JOURNAL,
    FileCopy,
    accept_loss,
    corrupt_commit_journal,
    remove,
    segment_files,
    truncate_logs,
)
from tests.support.in_cluster import cluster
from tests.support.in_process import DATA_DIR, broker, topic_broker
from tests.support.partition_log import FIRST, read_log
from tests.support.raw_client import event
from tests.support.soak import soak, soak_after

pytestmark = pytest.mark.usefixtures("segment_kind")

DATA = DataDir(DATA_DIR)
IDS = [f"e{n}" for n in range(8)]


async def fill(client, ids=IDS, **where):
    for name in ids:
        await client.publish(event(name), **where)


def journaled(node):
    """Return the names of the logs that have entries in the journal."""
    return set(read_journal(node.disk, COMMIT_JOURNAL).writes)


def events_in_files(disk, partition=FIRST):
    """Count the events that a log's own files hold."""
    directory = DATA.partition(partition.directory)
    return Log.open(disk, directory, LogOptions(), log_id=None, writable=False).next_offset


def cut(node):
    return lambda: truncate_logs(node.disk, 0.6, COMMIT_JOURNAL)


def corrupt(node):
    return lambda: corrupt_commit_journal(node.disk, 0.6, node.disk.flip_bit)


def last_commit_corrupt(node):
    return lambda: corrupt_commit_journal(node.disk, 0.99, node.disk.flip_bit)


def header_corrupt(node):
    return lambda: corrupt_commit_journal(node.disk, 0.01, node.disk.flip_bit)


def bad_sector(node):
    return lambda: corrupt_commit_journal(node.disk, 0.6, node.disk.break_sector)


def deleted(node):
    return lambda: remove(node.disk, COMMIT_JOURNAL)


def emptied(node):
    return lambda: node.disk.resize(segment_files(node.disk, COMMIT_JOURNAL)[-1], 0)


def rolled_back(node):
    return FileCopy(node, COMMIT_JOURNAL).restore


DAMAGE = [
    deleted,
    corrupt,
    cut,
    rolled_back,
    last_commit_corrupt,
    header_corrupt,
    bad_sector,
    emptied,
]


async def test_a_start_replays_what_only_the_journal_holds(node, client):
    await fill(client)
    await node.crash()
    assert events_in_files(node.disk) < len(IDS)
    await node.start()
    assert events_in_files(node.disk.copy()) == len(IDS)


async def test_a_torn_commit_is_no_damage(node, client):
    await fill(client)
    await node.crash()
    [path] = segment_files(node.disk, COMMIT_JOURNAL)
    end = 64 + read_journal(node.disk, COMMIT_JOURNAL).end_lsn
    node.disk.damage(path, end, b"half a record")
    await node.start()
    assert read_log(node.disk).ids == IDS


@pytest.mark.parametrize("damage", DAMAGE)
async def test_a_standalone_node_refuses_a_damaged_journal_until_the_loss_is_accepted(
    clock, damage
):
    async with topic_broker(clock, checkpoint_interval_ms=100) as (node, client):
        await fill(client, IDS[:3])
        lose = damage(node)
        await fill(client, IDS[3:])
        await node.wait(1000)  # A checkpoint now covers records that only the journal holds.
        await kill(node)
        lose()
        for _ in range(2):
            with pytest.raises(JournalDamaged, match="--accept-loss"):
                await node.start()
        accept_loss(node)
        await node.start()
        kept = read_log(node.disk).ids
        assert kept == IDS[: len(kept)]
        assert len(kept) >= {cut: 3, corrupt: 3, rolled_back: 3, header_corrupt: 8}.get(damage, 0)
        await client.reconnect()
        await fill(client)
        await client.subscribe()
        assert [one.message_id for one in await client.drain(100)] == IDS


async def test_a_journal_from_before_a_clean_stop_is_ignored(node, client):
    await fill(client)
    old = FileCopy(node, COMMIT_JOURNAL)
    await node.stop()
    old.restore()
    await node.start()
    assert not journaled(node)
    assert read_log(node.disk).ids == IDS


@pytest.mark.long
@pytest.mark.parametrize("damage", soak_after(1, DAMAGE))
async def test_a_cluster_restores_what_a_damaged_journal_lost(autojump_clock, damage):
    async with cluster(autojump_clock, **PATIENT) as c:
        intact, hurt, away = await roles(c)
        lose = damage(hurt)
        await kill(away)
        await publish(c, *IDS)
        await kill(intact, hurt)
        lose()
        await start(hurt, away)
        assert hurt.view.topics["t"].leaders == ("",)
        await start(intact)
        await kill(intact)  # The damaged node has caught up, and counts again.
        assert await stored(c) == [*IDS, "old"]


@pytest.mark.long
async def test_an_only_replica_serves_again_after_an_unclean_transfer(autojump_clock):
    async with cluster(autojump_clock, "n1", checkpoint_interval_ms=100) as c:
        node = c["n1"]
        await c.topic("t", 1)
        await publish(c, *IDS)
        await trio.sleep(1)
        await kill(node)
        corrupt(node)()
        await start(node)
        assert node.mode.replica_manager.leading(FIRST) is None
        async with c.library() as db:
            await db.cluster.transfer("n1", topic="t", unclean=True)
        assert [] < await stored(c) < IDS
        await publish(c, *IDS)
        await node.restart()
        assert await stored(c) == IDS


@pytest.mark.long
@pytest.mark.parametrize("is_damaged", [soak(False), True])
async def test_a_cluster_is_recovered_from_a_killed_node_and_its_journal(nodes, is_damaged):
    survivor = nodes[(await nodes.topic("t", 1)).leaders[0]]
    await publish(nodes, *IDS)
    await kill(*nodes.running)
    assert events_in_files(survivor.disk) < len(IDS)
    if is_damaged:
        corrupt(survivor)()
    [found] = recover_node(survivor).partitions
    assert found.condition is (Condition.INCOMPLETE if is_damaged else Condition.LEADER)
    await survivor.start()
    kept = await stored(nodes)
    assert kept == IDS[: found.next_offset]
    assert (kept != IDS) == is_damaged


async def test_a_failed_fsync_of_a_log_stops_the_node_with_its_journal_intact(node, client):
    await fill(client)

    def fail_the_logs_sync(call, details):
        if call == "pwrite" and IDS[-1].encode() in details[1]:
            node.disk.fail_at(2, errno.EIO)

    node.disk.overheard = fail_the_logs_sync
    [error] = await node.failure()
    assert isinstance(error, LogFailed)
    assert "partitions/1-0" in str(error)
    node.disk.overheard = lambda *_: None
    await node.crash()
    assert events_in_files(node.disk) < len(IDS)
    await node.start()
    assert read_log(node.disk).ids == IDS


async def test_a_deleted_topic_is_not_brought_back(node, client):
    await fill(client)
    async with node.library() as db:
        await db.delete_topic("t")
    await client.create_topic("t")
    await fill(client, ["x", "y", "z"])
    await node.crash()
    assert journaled(node) == {"1-0", "2-0"}
    await node.start()
    assert node.disk.listdir(DATA.partitions) == ["2-0"]
    assert read_log(node.disk, PartitionId("t", 2, 0)).ids == ["x", "y", "z"]


async def test_a_clean_stop_leaves_no_journal(node, client):
    await fill(client)
    await node.stop()
    assert not [path for path in node.disk.files() if path.startswith(COMMIT_JOURNAL)]
    assert events_in_files(node.disk.copy()) == len(IDS)


async def test_the_journal_is_trimmed_by_age(node, client):
    await fill(client)
    await node.wait(29_000)
    assert journaled(node)
    await node.wait(2000)
    assert not journaled(node)
    assert events_in_files(node.disk.copy()) == len(IDS)


@pytest.mark.long
async def test_the_journal_is_trimmed_by_size(clock, monkeypatch):
    monkeypatch.setattr(commit_loop, "_TRIM_BYTES", 4000)
    async with topic_broker(clock) as (node, client):
        await fill(client, [f"e{n}" for n in range(100)])
        await node.wait(1)
        log = Log.open(node.disk, COMMIT_JOURNAL, LogOptions(), log_id=None, writable=False)
        assert log.end_lsn - log.start_lsn < 5000 < log.start_lsn
        await node.crash()
        await node.start()
        assert events_in_files(node.disk) == 100


async def test_writes_bypass_a_journal_that_cannot_be_trimmed_in_time(clock, monkeypatch):
    monkeypatch.setattr(commit_loop, "_TRIM_BYTES", 1000)
    monkeypatch.setattr(commit_loop, "JOURNAL_BYTES_MAX", 4000)
    async with topic_broker(clock, partitions=2) as (node, client):
        with node.threads.held("write_back"):
            await fill(client, IDS[:3])
            await fill(client, [f"e{n}" for n in range(60)], partition=1)
            assert 4000 <= read_journal(node.disk, COMMIT_JOURNAL).end_lsn < 4500
            assert events_in_files(node.disk.copy(), PartitionId("t", 1, 1)) == 60


async def test_the_journal_gives_its_space_back_on_a_nearly_full_disk(clock):
    async with topic_broker(clock, disk_reserve_bytes=1 << 20) as (node, client):
        await fill(client)
        node.disk.capacity = node.disk.used_bytes + (8 << 20)
        for n in range(40):
            await client.publish(event(f"large{n}", payload=bytes(1000)))
        await node.wait(1)
        assert not journaled(node)
        assert events_in_files(node.disk.copy()) == len(IDS) + 40
        node.disk.capacity = 1 << 40
        await node.wait(2000)
        await fill(client, ["x", "y", "z"])
        assert journaled(node)


async def test_writes_that_bypass_the_journal_are_synced_before_they_count(clock):
    async with broker(clock, start=False, disk_reserve_bytes=1 << 20) as node:
        node.disk.capacity = 8 << 20
        await node.start()
        client = await node.connect()
        await client.create_topic()
        await client.subscribe()
        await client.publish(event("a", node.now_ms + 500))
        assert events_in_files(node.disk.copy()) == 1
        await client.next_event()
        assert not journaled(node)
        assert len(read_log(node.disk.copy()).fired) == 1


async def test_a_checkpoint_does_not_vouch_for_records_that_only_the_journal_holds(clock):
    async with topic_broker(clock, checkpoint_interval_ms=100) as (node, client):
        await fill(client)
        await node.wait(1000)
        history = node.node.mode.partition_manager.open_partitions()[0].history()
        meta = saved_meta(history.state._store)
        assert meta.durable_lsn == history.log.flushed_lsn < meta.applied_lsn
