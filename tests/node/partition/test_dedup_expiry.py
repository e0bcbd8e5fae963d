"""Ids are deleted from the views after the dedup window, in bounded batches."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import pairwise

import numpy as np
import pytest

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.views import dedup_expiry
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.wal import Draft, Log, LogOptions, MemoryKV
from chronosdb.wire import EventBatch, encode_batch
from tests.support.memory_disk import MemoryDisk
from tests.support.partition_log import FIRST
from tests.support.raw_client import event

WINDOW_MS = 10_000


class Life:
    """A partition's state, its log, and its views, without a node."""

    def __init__(self, **options: int) -> None:
        disk = MemoryDisk()
        disk.mkdir("/log")
        self.log = Log.open(disk, "/log", LogOptions(**options), log_id=FIRST.log_id)
        self.now_ms = 0
        self.begin(MemoryKV())

    def begin(self, store: MemoryKV) -> None:
        """Recover the state from the log and `store`."""
        self.store = store
        self.state = PartitionState(self.log, FIRST.log_id, store, self.now_ms)
        self.state.recover(save_every=1)
        self.state.slide_window(self.now_ms, WINDOW_MS)

    def publish(self, *sizes: int) -> None:
        """Advance one second, and publish far-future events with these payload sizes."""
        self.now_ms += 1000
        first = self.log.next_offset
        rows = [event(f"e{first + i}", 1 << 40, b"x" * size) for i, size in enumerate(sizes)]
        self.write(records.publish(EventBatch(encode_batch(rows)), self.now_ms, 1))

    def write(self, draft: Draft) -> None:
        for record in self.log.append([draft]):
            self.state.apply(record)
        self.log.sync()
        self.state.timers.place()

    def save(self) -> None:
        checkpoint = self.state.begin_checkpoint()
        checkpoint.write()
        self.state.end_checkpoint(checkpoint)


def test_a_checkpoint_from_before_segment_deletion_is_usable() -> None:
    """A power cut can undo the last checkpoints without restoring deleted segments."""
    life = Life(segment_bytes=4096, max_record_bytes=2000)
    for _ in range(12):
        life.publish(800)
    life.save()
    before = MemoryKV()
    before.write(life.store.scan())
    for _ in range(8):
        life.publish(800)
    life.save()
    life.log.drop_before(life.state.window_at(life.now_ms, WINDOW_MS).lsn)
    life.begin(before)
    assert not life.state.is_rebuilt
    assert life.state.applied_lsn == life.log.end_lsn
    life.publish(1)
    life.save()


def ids(life: Life) -> list[bytes]:
    return [key.removeprefix(b"id:") for key, _ in life.store.scan(b"id:", b"id;")]


def deletes_by_write(
    monkeypatch: pytest.MonkeyPatch, store: MemoryKV, max_writes: int
) -> list[int]:
    """Record the deletions per store write, and fail after `max_writes` writes."""
    counts: list[int] = []
    write = store.write

    def counted(puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes] = ()) -> None:
        if len(counts) == max_writes:
            raise InterruptedError
        gone = list(deletes)
        counts.append(len(gone))
        write(puts, gone)

    monkeypatch.setattr(store, "write", counted)
    return counts


@pytest.mark.parametrize("max_writes", [1, 2, 4, 100])
def test_ids_are_deleted_in_small_batches_even_across_a_crash(
    monkeypatch: pytest.MonkeyPatch, max_writes: int
) -> None:
    life = Life()
    life.publish(*[0] * 25_000)
    life.write(records.cancel(np.arange(25_000), life.now_ms, 1))
    life.save()
    life.now_ms += 2 * WINDOW_MS
    life.publish(0)
    life.state.slide_window(life.now_ms, WINDOW_MS)
    counts = deletes_by_write(monkeypatch, life.store, max_writes)
    with suppress(InterruptedError):
        life.save()
    assert max(counts) <= 10_000
    monkeypatch.undo()
    life.begin(life.store)
    life.save()
    assert ids(life) == [b"e25000"]


def test_a_backlog_of_expired_ids_is_spread_over_checkpoints(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dedup_expiry, "_BACKLOG", 1000, raising=False)
    life = Life()
    for _ in range(10):
        life.publish(*[0] * 500)
    life.write(records.cancel(np.arange(5000), life.now_ms, 1))
    life.save()
    life.now_ms += 2 * WINDOW_MS
    life.publish(0)
    life.state.slide_window(life.now_ms, WINDOW_MS)
    left = [len(ids(life))]
    while left[-1] > 0 and len(left) < 10:
        life.save()
        left.append(len(ids(life)) - 1)
    assert left[-1] == 0
    assert max(before - after for before, after in pairwise(left)) <= 2000


def test_ids_of_events_that_end_after_the_window_are_looked_up_in_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    life = Life()
    life.publish(*[0] * 25_000)
    life.now_ms += 2 * WINDOW_MS
    life.publish(0)
    life.state.slide_window(life.now_ms, WINDOW_MS)
    life.save()
    life.write(records.cancel(np.arange(25_000), life.now_ms, 1))
    sizes: list[int] = []
    obsolete = life.state.dedup.obsolete

    def counted(rows: Sequence[tuple[bytes, int]]) -> list[bytes]:
        sizes.append(len(rows))
        return obsolete(rows)

    monkeypatch.setattr(life.state.dedup, "obsolete", counted)
    life.save()
    assert ids(life) == [b"e25000"]
    assert max(sizes) <= 10_000
