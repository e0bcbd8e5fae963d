"""Backups of a node that keeps changing, checked by restoring them."""

from functools import partial

import pytest
import trio

from chronosdb.client import Conflict, Overloaded
from chronosdb.client.backup_source import BackupSource
from chronosdb.node.backup import create, cut, exporter
from chronosdb.node.backup.errors import BackupError
from chronosdb.node.partition.partition import Partition
from chronosdb.wire.messages import LogName, LogPoint
from tests.node.backup.support import FAR_MS, START_MS, drain, pending, publish, source

pytestmark = pytest.mark.usefixtures("segment_kind")

TRIMMED = {"segment_bytes": 1_000_000, "retention_ms": 10_000, "dedup_window_ms": 10_000}


@pytest.mark.long
async def test_events_ids_and_cursors_come_back(autojump_clock):
    async with source(autojump_clock) as (_, db, vault):
        await publish(db, "acked", due_ms=START_MS)
        await drain(db)
        await publish(db, "open", 2, due_ms=START_MS)
        await publish(db, "far")
        await db.cancel("t", "far-1")
        await db.reschedule("t", "far-2", at=FAR_MS + 5)
        await vault.create(db)
        async with vault.restored() as new:
            assert await pending(new) == await pending(db)
            assert all(one.duplicate for one in await publish(new, "acked", due_ms=START_MS))
            assert await drain(new) == ["open-0", "open-1"]


@pytest.mark.long
async def test_only_new_records_are_copied_and_older_backups_stay(autojump_clock):
    async with source(autojump_clock) as (_, db, vault):
        await publish(db, "a", size=10_000)
        await vault.create(db)
        assert (await vault.create(db)).copied_bytes == 0
        await publish(db, "b")
        done = await vault.create(db, keep=2)
        assert done.copied_bytes < 1000
        assert done.pruned == [1]
        for number, count in ((2, 10), (None, 20)):
            async with vault.restored(number) as new:
                assert await new.count_pending("t") == count


@pytest.mark.long
async def test_small_chunks_are_merged(autojump_clock, monkeypatch):
    monkeypatch.setattr(create, "_MERGE_CHUNKS", 3)
    async with source(autojump_clock, 1) as (_, db, vault):
        for n in range(8):
            await publish(db, f"e{n}")
            await vault.create(db, keep=1)
        assert len(vault.disk.listdir("/backup/blobs")) <= 4
        async with vault.restored() as new:
            assert await pending(new) == await pending(db)


@pytest.mark.long
async def test_metadata_and_records_larger_than_a_page_or_segment(autojump_clock, monkeypatch):
    async with source(autojump_clock) as (_, db, vault):
        await publish(db, "huge", 2, size=3_000_000)
        await vault.create(db)
        monkeypatch.setattr(exporter, "_PAGE_BYTES", 40)
        await publish(db, "small")
        await vault.create(db)
        async with vault.restored() as new:
            assert await pending(new) == await pending(db)


async def test_unused_partitions_stay_closed(autojump_clock):
    async with source(autojump_clock, 12) as (node, db, vault):
        await vault.create(db)
        assert not [path for path in node.disk.files() if path.endswith(".log")]
        async with vault.restored() as new:
            assert (await new.topic("t")).partitions == 12


@pytest.mark.long
@pytest.mark.parametrize("during", [True, False])
async def test_retention_during_and_between_backups(autojump_clock, during):
    async with source(autojump_clock, 1, **TRIMMED) as (_, db, vault):
        await publish(db, "far")
        for n in range(12):
            await publish(db, f"done{n}", 1, due_ms=START_MS, size=200_000)
        await drain(db)
        if during:
            done = await vault.create(db, before=("read", 2, partial(trio.sleep, 120)))
        else:
            await vault.create(db)
            await trio.sleep(120)
            done = await vault.create(db)
            assert done.copied_bytes < 2000
        assert done.manifest.logs[0].start.offset > 10
        async with vault.restored() as new:
            assert len(await pending(new)) == 10
            assert await drain(new) == []


@pytest.mark.parametrize("method", ["describe", "read"])
async def test_a_recreated_topic_is_never_mixed_with_the_old_one(autojump_clock, method):
    async with source(autojump_clock) as (_, db, vault):

        async def recreate():
            await db.delete_topic("t")
            await db.create_topic("t", 2)
            await publish(db, "new")

        await publish(db, "old")
        done = await vault.create(db, before=(method, 2, recreate))
        assert done.view.topics == {}
        assert done.manifest.logs == ()
        await vault.create(db)
        async with vault.restored() as new:
            assert await pending(new) == await pending(db)


@pytest.mark.parametrize("sizes", [[5], [10], [10, 10], [50]])
async def test_a_log_that_diverged_is_copied_again(autojump_clock, sizes):
    async with source(autojump_clock, 1) as (node, db, vault):
        await publish(db, "common")
        await node.stop()
        earlier = node.disk.copy()
        await node.start()
        await publish(db, "x0")
        await vault.create(db)
        await node.stop()
        node.disk = earlier
        node.views.discard()
        await trio.sleep(1)
        await node.start()
        for n, size in enumerate(sizes):
            await publish(db, f"y{n}", size=size)
        await vault.create(db)
        async with vault.restored() as new:
            assert await pending(new) == await pending(db)


async def test_a_read_inside_a_record_is_not_taken_for_corruption(autojump_clock, monkeypatch):
    partitions = []
    history = Partition.history
    monkeypatch.setattr(Partition, "history", lambda p: partitions.append(p) or history(p))
    async with source(autojump_clock, 1) as (_, db, _):
        await publish(db, "a")
        for lsn in (1, 100, 2**62):
            with pytest.raises(Conflict):
                await BackupSource(db).read(LogName("t", 1, 0), LogPoint(lsn, 0, 0, 0, 0), 100)
        assert history(partitions[0]).log.corruption is None


@pytest.mark.long
@pytest.mark.parametrize("moment", [("describe", 1), ("describe", 2), ("read", 1)])
async def test_every_occurrence_of_a_schedule_fires_once(autojump_clock, moment):
    async with source(autojump_clock) as (_, db, vault):
        await db.schedules.put("tick", "t", b"", every=1)
        await trio.sleep(5)
        await vault.create(db, before=(*moment, partial(trio.sleep, 20)))
    async with vault.restored() as new:
        await trio.sleep(20)
        times = sorted([event.schedule_ts async for event in new.replay("t", by="fired")])
    assert len(times) >= 44
    assert times == list(range(times[0], times[-1] + 1, 1000))


@pytest.mark.parametrize(("earlier", "nth"), [(0, 1), (1, 1), (1, 2), (1, 3)])
async def test_an_event_dead_lettered_during_the_cut_ends_as_one_letter(
    autojump_clock, earlier, nth
):
    async with source(autojump_clock, 1, {"max_attempts": 1}) as (_, db, vault):
        await publish(db, "earlier", earlier, due_ms=START_MS)
        await drain(db, ack=False)
        await publish(db, "poison", 1, due_ms=START_MS)
        await vault.create(db, before=("describe", nth, lambda: drain(db, ack=False)))
    async with vault.restored() as new:
        await drain(new, ack=False)
        assert len([letter async for letter in new.dlq.list("t")]) == earlier + 1


@pytest.mark.parametrize("nth", [1, 2, 3])
async def test_a_letter_redriven_during_the_cut_is_delivered_once(autojump_clock, nth):
    async with source(autojump_clock, 1, {"max_attempts": 1}) as (_, db, vault):
        await publish(db, "poison", 1, due_ms=START_MS)
        await drain(db, ack=False)
        await vault.create(db, before=("describe", nth, lambda: db.dlq.redrive("t")))
    async with vault.restored() as new:
        await new.dlq.redrive("t")
        assert len(await drain(new)) == 1


async def test_the_wait_for_a_redrive_has_a_limit(autojump_clock, monkeypatch):
    monkeypatch.setattr(cut, "_REDRIVE_TIMEOUT_S", 0.01)
    async with source(autojump_clock, 1, {"max_attempts": 1}) as (_, db, vault):
        await publish(db, "poison", 1, due_ms=START_MS)
        await drain(db, ack=False)
        with pytest.raises(Overloaded, match="redriven"):
            await vault.create(db, before=("describe", 3, lambda: db.dlq.redrive("t")))


async def test_a_group_created_during_the_cut_is_listed(autojump_clock):
    async with source(autojump_clock) as (_, db, vault):
        await vault.create(db, before=("describe", 1, lambda: drain(db)))
    async with vault.restored() as new:
        assert [group.name for group in await new.groups("t")] == ["g"]


async def test_the_directory_of_another_cluster_is_refused(autojump_clock):
    async with source(autojump_clock) as (_, db, vault):
        await vault.create(db)
    async with source(autojump_clock, seed=1) as (_, db, _):
        with pytest.raises(BackupError, match="holds backups of cluster"):
            await vault.create(db)
