"""The scrub of a standalone node: pace, progress, reports, and the check of timers."""

import errno
from itertools import pairwise
from random import Random
from unittest.mock import patch

import pytest
import trio

from chronosdb.node.partition.views.timer_index import Live
from chronosdb.node.scrub.progress import CorruptRange, Progress
from chronosdb.wal import ViewsCorrupt
from chronosdb.wal.scrub import STEP_BYTES
from chronosdb.wire.errors import ChronosError
from tests.node.scrub.support import EVENTS, SCRUB, corruption, fill, progress, segments
from tests.support.fixtures import fixture_of
from tests.support.in_process import DATA_DIR, broker
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("segment_kind")

DAILY = SCRUB | {"scrub_interval_ms": 86_400_000}


def watch_reads(node):
    """Collect the time and file of each read of records by the scrub."""
    reads = []

    def overheard(call, details):
        if call == "read_uncached" and details[1] > 0:
            reads.append((trio.current_time(), details[0]))

    node.disk.overheard = overheard
    return reads


node = fixture_of(broker, **SCRUB)


@pytest.mark.long
async def test_corruption_is_logged_once_and_reported_until_it_is_gone(node, db, caplog):
    await fill(db)
    for path in segments(node)[:2]:
        node.disk.damage(path, 5000, b"y")
    await trio.sleep(5)
    await node.restart()
    [problem] = await corruption(db)
    assert "t/0 (partitions/1-0) is corrupt" in problem.message
    assert caplog.text.count("no replica could repair it") == 2
    for path in segments(node)[:2]:
        node.disk.damage(path, 5000, b"x")
    await trio.sleep(3)
    assert await corruption(db) == []


async def test_a_deleted_segment_is_reported_until_its_topic_is_deleted(node, db):
    await fill(db)
    await node.restart()
    node.disk.unlink(segments(node)[1])
    await until(lambda: progress(node).corrupt)
    await db.delete_topic("t")
    await until(lambda: not progress(node).corrupt)


# A packed block would also hold a record that the next checkpoint needs, which stops the node.
@pytest.mark.long
@pytest.mark.parametrize("segment_kind", ["plain"], indirect=True)
async def test_corruption_that_a_client_meets_is_reported_before_the_next_pass(autojump_clock):
    async with broker(autojump_clock, **DAILY) as node, node.library() as db:
        await fill(db)
        await until(lambda: progress(node).logs.completed_ms, 90)
        await node.restart()
        node.disk.break_sector(segments(node)[0], 9000)
        with pytest.raises(ChronosError):
            await db.get("t", "e4")
        assert await corruption(db)
        await trio.sleep(62)
        assert await corruption(db)


async def test_a_corrupt_segment_header_is_restored_without_a_replica(node, db):
    await fill(db)
    node.disk.flip_bit(segments(node)[1], 20)
    await trio.sleep(3)
    assert not node.disk.has_media_errors(segments(node)[1])


@pytest.mark.parametrize(("code", "times"), [(errno.EIO, 1), (errno.EMFILE, 5)])
async def test_a_transient_read_error_is_not_corruption(autojump_clock, caplog, code, times):
    errors = [OSError(code, "transient")] * times

    def fail(call, _details):
        if call == "read_uncached" and errors:
            raise errors.pop()

    async with broker(autojump_clock, **SCRUB) as node, node.library() as db:
        await fill(db)
        node.disk.overheard = fail
        await trio.sleep(10)
        assert not errors
        assert "repair" not in caplog.text


# It counts reads, and a packed segment needs more of them.
@pytest.mark.long
@pytest.mark.parametrize("segment_kind", ["plain"], indirect=True)
async def test_a_pass_keeps_to_its_rate_and_resumes_after_a_power_cut(autojump_clock):
    async with broker(autojump_clock, **DAILY | {"scrub_rate_bytes": STEP_BYTES // 20}) as node:
        async with node.library() as db:
            await fill(db)
        reads = watch_reads(node)
        await until(lambda: progress(node).logs.lsn, 200)
        await node.crash()
        await node.start()
        await until(lambda: progress(node).logs.completed_ms, 200)
        await node.restart()
        await trio.sleep(200)
        assert [path for _, path in reads] == segments(node)
        assert all(later - earlier >= 20 for (earlier, _), (later, _) in pairwise(reads))


@pytest.mark.parametrize(
    "saved",
    [b"\xff", b'{"logs":{"partition":[1,0],"lsn":777}}', b'{"logs":{"started_ms":9000000000000}}'],
)
async def test_wrong_saved_progress_neither_stops_the_scrub_nor_alarms(node, db, caplog, saved):
    await fill(db)
    node.disk.write_file_atomic(f"{DATA_DIR}/scrub", saved)
    await node.restart()
    await until(lambda: progress(node).logs.completed_ms)
    assert "repair" not in caplog.text


async def test_the_scrub_goes_on_with_a_full_disk(node, db):
    await fill(db)
    node.disk.capacity = node.disk.used_bytes
    await trio.sleep(3)
    node.disk.flip_bit(segments(node)[0], 9000)
    await trio.sleep(3)
    assert await corruption(db)


@pytest.mark.long
async def test_a_lost_timer_ends_in_a_rebuild_of_the_views(node, db):
    await fill(db)
    with patch.object(Live, "valid", lambda _, due: due.where(due.offsets != 7)):
        await node.stop()
    await node.start()
    await until(lambda: node.died)
    [error] = await node.failure()
    assert isinstance(error, ViewsCorrupt)
    assert "1 pending events have no timer" in str(error)
    await node.start()
    await trio.sleep(3)
    assert len([event async for event in db.pending("t")]) == EVENTS
    assert progress(node).timer_mismatches == 1


@pytest.mark.long
async def test_timers_that_change_during_the_check_are_not_lost(autojump_clock):
    settings = {
        "scrub_rate_bytes": STEP_BYTES,
        "checkpoint_interval_ms": 700,
        "memory_budget_bytes": 64,
    }
    random = Random(0)
    async with broker(autojump_clock, **SCRUB | settings) as node, node.library() as db:
        await fill(db)
        for n in range(EVENTS, EVENTS + 100):
            await db.publish("t", b"", message_id=f"e{n}", after=random.uniform(0, 40))
            await db.reschedule("t", f"e{random.randrange(n)}", after=random.uniform(0, 40))
            if n % 5 == 0:
                await db.cancel("t", f"e{random.randrange(n)}")
            await trio.sleep(0.3)
        assert progress(node).timers.completed_ms
        assert not node.died


def test_the_list_of_corrupt_ranges_is_bounded_and_covers_them_all():
    state = Progress()
    for lsn in range(0, 1000, 10):
        assert state.mark_corrupt("1-0", CorruptRange(lsn, lsn + 5, ""))
    assert len(state.corrupt["1-0"]) == 16
    state.mark_intact("1-0", 0, 990)
    assert state.corrupt == {"1-0": [CorruptRange(990, 995, "")]}
