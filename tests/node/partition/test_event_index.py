"""Index files return the logged events in any order, even when the files are corrupt."""

from random import Random

import numpy as np
import pytest

from chronosdb.node.partition.index.builder import Builder
from chronosdb.node.partition.index.event_index import EventIndex
from chronosdb.node.partition.index.lookup import Lookup
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.stored.reader import EventReader
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import CorruptRecord, Log, LogOptions, MemoryKV
from chronosdb.wire import EventBatch, Row, encode_batch

NOW_MS = 1000


class Indexed:
    """A log, its index, and the rows that were published."""

    def __init__(self, segment_bytes=1 << 20):
        self.disk = MemoryDisk()
        options = LogOptions(segment_bytes=segment_bytes, max_record_bytes=segment_bytes // 2)
        self.log = Log.open(self.disk, "/log", options, log_id=bytes(16))
        self.index = EventIndex(self.log)
        self.index.file_bytes = 64 * 1024
        self.rows = []

    def publish(self, rows):
        self.log.append([records.publish(EventBatch(encode_batch(rows)), NOW_MS, 1)])
        self.log.sync()
        self.index.grow(self.log.end_lsn)
        self.rows += rows

    def build(self, *, may_copy=True):
        while plan := next(self.index.plans(tail=True), None):
            builder = Builder(self.log, plan, may_copy=may_copy)
            list(builder.steps())
            self.index.delete(self.index.add(builder.result))

    def pages(self, offsets, nbytes=1 << 30):
        reader = EventReader(self.log, CarryIndex(MemoryKV(), self.log))
        return Lookup(self.index).read(reader, np.array(offsets), nbytes)

    def check(self, offsets):
        at = 0
        for batch, published_ms in self.pages(offsets):
            wanted = [self.rows[offset] for offset in offsets[at : at + batch.count]]
            assert bytes(batch.blob) == encode_batch(wanted)
            assert set(published_ms) == {NOW_MS}
            at += batch.count
        assert at == len(offsets)

    def by_due(self):
        return sorted(range(len(self.rows)), key=lambda offset: self.rows[offset].due_ms)


def any_row(rng):
    return Row(
        rng.randbytes(rng.choice((0, 7, 15, 127))) + b"\0",
        rng.choice((-5, NOW_MS, 2000, rng.randrange(1 << 40))),
        rng.randbytes(rng.choice((0, 0, 9))),
        rng.randbytes(rng.choice((0, 0, 20))),
        rng.randbytes(rng.choice((0, 0, 1, 100, 100, 100, 5000))),
        flags=rng.randrange(2),
        expires_ms=rng.choice((None, None, 1 << 50)),
    )


def plain_rows(count, nbytes=100, seed=1):
    rng = Random(seed)
    return [
        Row(b"%d" % i, 2000 + rng.randrange(1000), b"", b"", rng.randbytes(nbytes))
        for i in range(count)
    ]


@pytest.mark.parametrize("seed", range(10))
def test_any_events_are_read_in_any_order(seed):
    rng = Random(seed)
    indexed_log = Indexed(segment_bytes=256 * 1024)
    for _ in range(40):
        indexed_log.publish([any_row(rng) for _ in range(rng.choice((1, 3, 40)))])
        if rng.random() < 0.3:
            indexed_log.build(may_copy=rng.random() < 0.8)
    by_due = indexed_log.by_due()
    for offsets in (by_due, by_due[::3], by_due[::40], sorted(by_due), rng.choices(by_due, k=99)):
        indexed_log.check(offsets)
    assert indexed_log.index.usable() == list(indexed_log.index.files) != []


@pytest.mark.long
def test_no_flipped_bit_in_a_file_changes_an_event():
    """Check guarantee I14."""
    indexed_log = Indexed()
    indexed_log.index.file_bytes = 1024
    indexed_log.publish(plain_rows(5, nbytes=10))
    indexed_log.build()
    path = indexed_log.index.files[0].path
    intact = indexed_log.disk.read_file(path)
    for position in range(len(intact)):
        indexed_log.disk.write_file_atomic(path, intact)
        indexed_log.disk.flip_bit(path, position)
        indexed_log.index.load(indexed_log.log.end_lsn)
        indexed_log.check([3])
        indexed_log.check(indexed_log.by_due())


@pytest.mark.parametrize("offsets", [[7], [7, 20]], ids=["alone", "among others"])
def test_a_corrupt_body_in_the_log_is_an_error(offsets):
    """Check guarantee I14."""
    indexed_log = Indexed()
    indexed_log.publish(plain_rows(50))
    indexed_log.build(may_copy=False)
    [path] = [path for path in indexed_log.disk.files() if path.endswith(".log")]
    indexed_log.disk.flip_bit(
        path, indexed_log.disk.read_file(path).index(indexed_log.rows[7].payload)
    )
    with pytest.raises(CorruptRecord):
        indexed_log.pages(offsets)


def test_a_file_of_records_that_were_replaced_is_not_used():
    indexed_log = Indexed()
    indexed_log.publish(plain_rows(50))
    indexed_log.build()
    indexed_log.log.truncate(0)
    indexed_log.rows.clear()
    indexed_log.publish(plain_rows(50, seed=2))
    indexed_log.index.load(indexed_log.log.end_lsn)
    indexed_log.check(indexed_log.by_due())


@pytest.mark.long
def test_small_files_are_merged():
    indexed_log = Indexed()
    for seed in range(60):
        indexed_log.publish(plain_rows(40, seed=seed))
        indexed_log.build()
    assert (
        len(indexed_log.index.files)
        <= 2 * indexed_log.log.end_lsn / indexed_log.index.file_bytes + 3
    )
    assert sum(path.endswith(".events") for path in indexed_log.disk.files()) == len(
        indexed_log.index.files
    )


@pytest.mark.parametrize("indexed", [True, False])
def test_a_read_of_unexpectedly_large_events_stays_within_its_budget(indexed):
    indexed_log = Indexed()
    for seed in range(10):
        indexed_log.publish(plain_rows(10, nbytes=10_000, seed=seed))
    if indexed:
        indexed_log.build()
    assert (
        10_000
        < sum(len(page.batch.blob) for page in indexed_log.pages(indexed_log.by_due(), 50_000))
        <= 100_000
    )


@pytest.mark.parametrize("overlap", [-3, 0, 2, 9])
def test_successive_windows_in_due_order(overlap):
    it = Indexed()
    it.publish(plain_rows(200))
    it.build()
    for start in range(0, 200, 20):
        it.check(it.by_due()[max(0, start - overlap) : start + 20])
