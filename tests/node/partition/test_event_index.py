"""Index files against the events that were logged: any order, any shape, any damage."""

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


def any_row(dice):
    return Row(
        dice.randbytes(dice.choice((0, 7, 15, 127))) + b"\0",
        dice.choice((-5, NOW_MS, 2000, dice.randrange(1 << 40))),
        dice.randbytes(dice.choice((0, 0, 9))),
        dice.randbytes(dice.choice((0, 0, 20))),
        dice.randbytes(dice.choice((0, 0, 1, 100, 100, 100, 5000))),
        flags=dice.randrange(2),
        expires_ms=dice.choice((None, None, 1 << 50)),
    )


def plain_rows(count, nbytes=100, seed=1):
    dice = Random(seed)
    return [
        Row(b"%d" % i, 2000 + dice.randrange(1000), b"", b"", dice.randbytes(nbytes))
        for i in range(count)
    ]


@pytest.mark.parametrize("seed", range(10))
def test_any_events_are_read_in_any_order(seed):
    dice, it = Random(seed), Indexed(segment_bytes=256 * 1024)
    for _ in range(40):
        it.publish([any_row(dice) for _ in range(dice.choice((1, 3, 40)))])
        if dice.random() < 0.3:
            it.build(may_copy=dice.random() < 0.8)
    by_due = it.by_due()
    for offsets in (by_due, by_due[::3], by_due[::40], sorted(by_due), dice.choices(by_due, k=99)):
        it.check(offsets)
    assert it.index.usable() == list(it.index.files) != []


def test_no_flipped_bit_in_a_file_changes_an_event():
    """I14."""
    it = Indexed()
    it.index.file_bytes = 1024
    it.publish(plain_rows(5, nbytes=10))
    it.build()
    path = it.index.files[0].path
    sound = it.disk.read_file(path)
    for position in range(len(sound)):
        it.disk.write_file_atomic(path, sound)
        it.disk.flip_bit(path, position)
        it.index.load(it.log.end_lsn)
        it.check([3])
        it.check(it.by_due())


def test_a_corrupt_body_in_the_log_is_an_error():
    """I14."""
    it = Indexed()
    it.publish(plain_rows(50))
    it.build(may_copy=False)
    [path] = [path for path in it.disk.files() if path.endswith(".log")]
    it.disk.flip_bit(path, it.disk.read_file(path).index(it.rows[7].payload))
    with pytest.raises(CorruptRecord):
        it.pages([7])


def test_a_file_of_records_that_were_replaced_is_not_used():
    it = Indexed()
    it.publish(plain_rows(50))
    it.build()
    it.log.truncate(0)
    it.rows.clear()
    it.publish(plain_rows(50, seed=2))
    it.index.load(it.log.end_lsn)
    it.check(it.by_due())


def test_small_files_are_merged():
    it = Indexed()
    for seed in range(60):
        it.publish(plain_rows(40, seed=seed))
        it.build()
    assert len(it.index.files) <= 2 * it.log.end_lsn / it.index.file_bytes + 3
    assert sum(path.endswith(".events") for path in it.disk.files()) == len(it.index.files)


@pytest.mark.parametrize("indexed", [True, False])
def test_a_read_of_unexpectedly_large_events_stays_within_its_budget(indexed):
    it = Indexed()
    for seed in range(10):
        it.publish(plain_rows(10, nbytes=10_000, seed=seed))
    if indexed:
        it.build()
    assert 10_000 < sum(len(page.batch.blob) for page in it.pages(it.by_due(), 50_000)) <= 100_000
