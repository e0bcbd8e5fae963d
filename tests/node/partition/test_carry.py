"""Packing events into CARRY records, and finding them again."""

import tracemalloc

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.reader import EventReader
from chronosdb.node.partition.stored.view import Cut
from chronosdb.node.partition.trimming.prefix import CarryBudget, Prefix
from chronosdb.sched import PendingSet
from chronosdb.wal import Draft, Log, LogOptions, MemoryKV, OutOfRange
from chronosdb.wire import EventBatch, Row, encode_batch
from tests.support.memory_disk import MemoryDisk

LOG_ID = bytes(16)


def log_of(*drafts: Draft, **options: int) -> Log:
    disk = MemoryDisk()
    disk.mkdir("/log")
    log = Log.open(disk, "/log", LogOptions(**options), log_id=LOG_ID)
    log.append(drafts)
    log.sync()
    return log


def batch(start: int, sizes: list[int]) -> Draft:
    """Build a PUBLISH record with these payload sizes; events are due at 1000 + offset."""
    rows = [
        Row(b"id %d" % (start + i), 1000 + start + i, b"", b"", b"%d" % (i % 10) * size)
        for i, size in enumerate(sizes)
    ]
    return records.publish(EventBatch(encode_batch(rows)), start, 1)


def offsets(*numbers: int) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
    return np.array(numbers, np.int64)


@pytest.mark.long
@settings(max_examples=30)
@given(
    st.lists(st.lists(st.integers(0, 300), min_size=1, max_size=30), min_size=1, max_size=8),
    st.sets(st.integers(0, 239)),
    st.sets(st.integers(0, 239)),
    st.integers(50, 3000),
)
def test_each_live_event_is_carried_once_in_records_of_bounded_size(
    batches, fired, cancelled, load_bytes
):
    drafts = []
    count = 0
    for sizes in batches:
        drafts.append(batch(count, sizes))
        count += len(sizes)
    ended = offsets(*sorted(fired))
    drafts.append(records.fire(Due(ended, ended), count, 1))
    gone = PendingSet()
    gone.add_many(offsets(*cancelled))
    log = log_of(*drafts)
    loads = [
        load for load in Prefix(log, log.end_lsn, gone, CarryBudget(load_bytes)).loads() if load
    ]
    wanted = sorted(set(range(count)) - fired - cancelled)
    assert [o for load in loads for o in load.offsets.tolist()] == wanted
    index = CarryIndex(MemoryKV(), log)
    carries = {}
    for load in loads:
        assert load.nbytes <= load_bytes + 8 or len(load.offsets) == 1
        mask = np.ones(len(load.offsets), np.bool_)
        [record] = log.append([load.draft(load.due_ms, mask, count, 1)])
        carries[record.lsn] = Carry(record)
        index.add(carries[record.lsn])
    sizes = [size for one in batches for size in one]
    for offset in range(count):
        lsn = index.find(offset)
        assert (lsn is not None) == (offset in wanted)
        if lsn is not None:
            run = carries[lsn].run_with(offset)
            i = run.first + offset - run.offset
            assert run.batch.message_id(i) == b"id %d" % offset
            assert run.due_ms[i] == 1000 + offset
            assert len(run.batch.payload(i)) == sizes[offset]


def test_a_new_due_time_survives_being_carried_twice():
    moved = Due(offsets(7777), offsets(1))
    log = log_of(batch(0, [1, 1, 1]), records.move(moved, 5, 1))
    [first] = [load for load in Prefix(log, log.end_lsn, PendingSet()).loads() if load]
    assert first.due_ms.tolist() == [1000, 7777, 1002]
    again = log_of(first.draft(first.due_ms, np.ones(3, np.bool_), 6, 1))
    [second] = [load for load in Prefix(again, again.end_lsn, PendingSet()).loads() if load]
    assert second.due_ms.tolist() == [1000, 7777, 1002]
    [record] = again.scan()
    assert list(Carry(record).batch.due) == [1000, 1001, 1002]


def test_an_event_carried_after_it_fired_is_not_carried_again():
    """Its FIRE record may have been deleted, so only the CARRY record shows that it fired."""
    log = log_of(batch(0, [1, 1, 1]))
    [first] = [load for load in Prefix(log, log.end_lsn, PendingSet()).loads() if load]
    again = log_of(first.draft(first.due_ms, np.array([True, False, True]), 6, 1))
    [second] = [load for load in Prefix(again, again.end_lsn, PendingSet()).loads() if load]
    assert second.offsets.tolist() == [0, 2]


def carry_all(log: Log, index: CarryIndex) -> int:
    """Carry the live events of the whole log, and return the new record's LSN."""
    [load] = [one for one in Prefix(log, log.end_lsn, PendingSet()).loads() if one]
    mask = np.ones(len(load.offsets), np.bool_)
    [record] = log.append([load.draft(load.due_ms, mask, 20, 1)])
    index.add(Carry(record))
    return record.lsn


def test_a_record_is_found_before_and_after_a_checkpoint():
    log = log_of(batch(0, [1] * 10))
    index = CarryIndex(MemoryKV(), log)
    lsns = [carry_all(log, index) for _ in range(2)]
    assert index.find(3) == lsns[1]
    store = index._store
    store.write(index.begin_checkpoint(Cut(0)).puts)
    assert index.find(3) == lsns[1]
    index.end_checkpoint()
    assert index.find(3) in lsns
    prefix = Prefix(log, lsns[1], PendingSet())
    list(prefix.loads())
    index.forget(prefix.carries)
    assert index.find(3) == lsns[1]
    assert index.find(10) is None


def test_an_abandoned_pass_does_not_hide_events_of_an_earlier_pass():
    log = log_of(batch(0, [1] * 8))
    index = CarryIndex(MemoryKV(), log)
    first = carry_all(log, index)
    for ended in ([1], [4, 7]):
        index._store.write(index.begin_checkpoint(Cut(0)).puts)
        index.end_checkpoint()
        log.append([records.fire(Due(offsets(*ended), offsets(*ended)), 20, 1)])
        carry_all(log, index)
    index._store.write(index.begin_checkpoint(Cut(0)).puts)
    index.end_checkpoint()
    assert [index.find(offset) for offset in (1, 4, 7)] == [first] * 3
    assert None not in [index.find(offset) for offset in range(8)]


def test_an_event_is_read_while_the_record_that_held_it_is_deleted():

    class Late(CarryIndex):
        def find(self, offset: int) -> int | None:
            lsn = super().find(offset)
            log.drop_before(log.segments()[-1].start.lsn)
            return lsn

    log = log_of(batch(0, [1]), segment_bytes=8192, max_record_bytes=8000)
    index = Late(MemoryKV(), log)
    large = records.cancel(np.arange(10, 1000), 10, 1)
    for _ in range(2):
        log.append([large])
        carry_all(log, index)
    index._store.write(index.begin_checkpoint(Cut(0)).puts)
    index.end_checkpoint()
    log.drop_before(log.segments()[1].start.lsn)
    assert len(log.segments()) == 2
    stored = EventReader(log, index).stored(0)
    assert stored.batch.message_id(0) == b"id 0"
    assert len(log.segments()) == 1


def test_an_offset_that_was_not_carried_is_out_of_range():
    log = log_of(batch(0, [1] * 5))
    gone = PendingSet()
    gone.add_many(offsets(2))
    [load] = [one for one in Prefix(log, log.end_lsn, gone).loads() if one]
    [record] = log.append([load.draft(load.due_ms, np.ones(4, np.bool_), 9, 1)])
    for offset in (2, 5):
        with pytest.raises(OutOfRange, match=f"offset {offset}"):
            Carry(record).run_with(offset)


@pytest.mark.long
def test_many_move_and_cancel_records_take_bounded_memory():
    drafts = [batch(0, [0] * 4000)]
    for offset in range(4000):
        drafts.append(records.move(Due(offsets(9000), offsets(offset)), 0, 1))
        drafts.append(records.cancel(offsets(offset), 0, 1))
    log = log_of(*drafts)
    cancelled = PendingSet()
    cancelled.add_range(0, 4000)
    tracemalloc.start()
    try:
        prefix = Prefix(log, log.end_lsn, cancelled)
        assert [load for load in prefix.loads() if load] == []
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert len(prefix.cancels) == 4000
    assert peak < 2_000_000


@pytest.mark.long
def test_a_few_live_events_do_not_keep_their_batches_in_memory():
    drafts = [batch(20 * n, [1000] * 20) for n in range(150)]
    ended = np.array([offset for offset in range(3000) if offset % 20], np.int64)
    log = log_of(*drafts, records.fire(Due(ended, ended), 0, 1))
    tracemalloc.start()
    try:
        [load] = [load for load in Prefix(log, log.end_lsn, PendingSet()).loads() if load]
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert load.offsets.tolist() == list(range(0, 3000, 20))
    assert peak < 2_000_000
