"""Ids leave the views some time after the dedup window, however many they are, and whatever the log has lost."""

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
        """A node starts with these views."""
        self.store = store
        self.state = PartitionState(self.log, FIRST.log_id, store, self.now_ms)
        self.state.recover(save_every=1)
        self.state.slide_window(self.now_ms, WINDOW_MS)

    def publish(self, *sizes: int) -> None:
        """Events far in the future, a second after the last."""
        self.now_ms += 1000
        first = self.log.next_offset
        rows = [event(f"e{first + i}", 1 << 40, b"x" * size) for i, size in enumerate(sizes)]
        self.write(records.publish(EventBatch(encode_batch(rows)), self.now_ms, 1))

    def write(self, draft: Draft) -> None:
        """One record."""
        for record in self.log.append([draft]):
            self.state.apply(record)
        self.log.sync()
        self.state.timers.place()

    def save(self) -> None:
        """A checkpoint."""
        checkpoint = self.state.begin_checkpoint()
        checkpoint.write()
        self.state.end_checkpoint(checkpoint)


def test_views_from_before_the_log_lost_its_oldest_part_will_do() -> None:
    """A power cut takes back the last checkpoints, but not what was deleted after them."""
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
    """Those that the store has."""
    return [key.removeprefix(b"id:") for key, _ in life.store.scan(b"id:", b"id;")]


def deletes_by_write(monkeypatch: pytest.MonkeyPatch, store: MemoryKV, power: int) -> list[int]:
    """How many rows each write deletes from now on; there is power for so many writes."""
    counts: list[int] = []
    write = store.write

    def counted(puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes] = ()) -> None:
        if len(counts) == power:
            raise InterruptedError
        gone = list(deletes)
        counts.append(len(gone))
        write(puts, gone)

    monkeypatch.setattr(store, "write", counted)
    return counts


@pytest.mark.parametrize("power", [1, 2, 4, 100])
def test_any_number_of_ids_leaves_in_small_batches(
    monkeypatch: pytest.MonkeyPatch, power: int
) -> None:
    """And none stays when the node dies between two of them."""
    life = Life()
    life.publish(*[0] * 25_000)
    life.write(records.cancel(np.arange(25_000), life.now_ms, 1))
    life.save()
    life.now_ms += 2 * WINDOW_MS
    life.publish(0)
    life.state.slide_window(life.now_ms, WINDOW_MS)
    counts = deletes_by_write(monkeypatch, life.store, power)
    with suppress(InterruptedError):
        life.save()
    assert max(counts) <= 10_000
    monkeypatch.undo()
    life.begin(life.store)
    life.save()
    assert ids(life) == [b"e25000"]


def test_a_backlog_of_ids_is_forgotten_by_and_by(monkeypatch: pytest.MonkeyPatch) -> None:
    """A week after an import of millions, say: all that comes during a checkpoint is in memory until it ends."""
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


def test_ids_of_what_ended_late_are_looked_up_some_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Millions that are due at one moment may all have been published before the window."""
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
