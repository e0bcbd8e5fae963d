"""Ids are deleted from the views after the dedup window, in bounded batches."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import pairwise

import numpy as np
import pytest

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.views import dedup_expiry
from chronosdb.wal import MemoryKV
from tests.node.partition.support import WINDOW_MS, BarePartition


def test_a_checkpoint_from_before_segment_deletion_is_usable():
    """A power cut can undo the last checkpoints without restoring deleted segments."""
    partition = BarePartition(segment_bytes=4096, max_record_bytes=2000)
    for _ in range(12):
        partition.publish(800)
    partition.save()
    before = MemoryKV()
    before.write(partition.store.scan())
    for _ in range(8):
        partition.publish(800)
    partition.save()
    partition.log.drop_before(partition.state.window_at(partition.now_ms, WINDOW_MS).lsn)
    partition.recover(before)
    assert not partition.state.is_rebuilt
    assert partition.state.applied_lsn == partition.log.end_lsn
    partition.publish(1)
    partition.save()


def ids(partition: BarePartition) -> list[bytes]:
    return [key.removeprefix(b"id:") for key, _ in partition.store.scan(b"id:", b"id;")]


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
def test_ids_are_deleted_in_small_batches_even_across_a_crash(monkeypatch, max_writes):
    partition = BarePartition()
    partition.publish(*[0] * 25_000)
    partition.write(records.cancel(np.arange(25_000), partition.now_ms, 1))
    partition.save()
    partition.now_ms += 2 * WINDOW_MS
    partition.publish(0)
    partition.state.slide_window(partition.now_ms, WINDOW_MS)
    counts = deletes_by_write(monkeypatch, partition.store, max_writes)
    with suppress(InterruptedError):
        partition.save()
    assert max(counts) <= 10_000
    monkeypatch.undo()
    partition.recover(partition.store)
    partition.save()
    assert ids(partition) == [b"e25000"]


def test_a_backlog_of_expired_ids_is_spread_over_checkpoints(monkeypatch):
    monkeypatch.setattr(dedup_expiry, "_BACKLOG", 1000, raising=False)
    partition = BarePartition()
    for _ in range(10):
        partition.publish(*[0] * 500)
    partition.write(records.cancel(np.arange(5000), partition.now_ms, 1))
    partition.save()
    partition.now_ms += 2 * WINDOW_MS
    partition.publish(0)
    partition.state.slide_window(partition.now_ms, WINDOW_MS)
    left = [len(ids(partition))]
    while left[-1] > 0 and len(left) < 10:
        partition.save()
        left.append(len(ids(partition)) - 1)
    assert left[-1] == 0
    assert max(before - after for before, after in pairwise(left)) <= 2000


def test_ids_of_events_that_end_after_the_window_are_looked_up_in_batches(monkeypatch):
    partition = BarePartition()
    partition.publish(*[0] * 25_000)
    partition.now_ms += 2 * WINDOW_MS
    partition.publish(0)
    partition.state.slide_window(partition.now_ms, WINDOW_MS)
    partition.save()
    partition.write(records.cancel(np.arange(25_000), partition.now_ms, 1))
    sizes: list[int] = []
    obsolete = partition.state.dedup.obsolete

    def counted(rows: Sequence[tuple[bytes, int]]) -> list[bytes]:
        sizes.append(len(rows))
        return obsolete(rows)

    monkeypatch.setattr(partition.state.dedup, "obsolete", counted)
    partition.save()
    assert ids(partition) == [b"e25000"]
    assert max(sizes) <= 10_000
