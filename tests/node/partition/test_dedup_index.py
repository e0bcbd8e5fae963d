"""The dedup index agrees with a dict through merges, expiry, crashes and the upgrade."""

import random

import numpy as np
import pytest

from chronosdb.node.partition.stored.view import Cut
from chronosdb.node.partition.views import dedup, id_catalog, id_table
from chronosdb.node.partition.views.dedup import DedupIndex
from chronosdb.node.partition.views.dedup_memory import DedupMemory
from chronosdb.sched import PendingSet
from chronosdb.wal import MemoryKV, ViewsCorrupt


@pytest.fixture
def tiny(monkeypatch):
    """Make merges, deletions and the upgrade of a few hundred ids span several checkpoints."""
    monkeypatch.setattr(id_table, "BLOCK_ENTRIES", 4)
    monkeypatch.setattr(id_table, "PAGE_BLOCKS", 3)
    monkeypatch.setattr(id_catalog, "_DELETE_PAGES", 2)
    monkeypatch.setattr(dedup, "_HASH_BATCH", 7)


def save(index: DedupIndex, store: MemoryKV, start: int = 0) -> None:
    store.write(*index.begin_checkpoint(Cut(0, expired_offset=start))[:2])
    index.load_filters()
    index.end_checkpoint()


def filled(checkpoints: int, each: int) -> tuple[DedupIndex, MemoryKV]:
    store = MemoryKV()
    index = DedupIndex(store, PendingSet)
    for first in range(0, checkpoints * each, each):
        index.add({b"%d" % n: n for n in range(first, first + each)})
        save(index, store)
    return index, store


class Model:
    """An index, and the dict that it must match."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.names = [b"%d" % (n // 2) + b"\0" * (n % 2) for n in range(600)]
        self.store = MemoryKV()
        self.pending = PendingSet()
        self.offsets: dict[bytes, int] = {}
        self.start = self.stop = 0
        first = DedupIndex(self.store, lambda: self.pending)
        first.add(self.publish(100))
        save(first, self.store)
        self.restart()

    def publish(self, count: int) -> dict[bytes, int]:
        new = {i: self.stop + n for n, i in enumerate(self.random.sample(self.names, count))}
        self.pending.add_range(self.stop, self.stop + count)
        self.stop += count
        ended = [self.offsets[i] for i in new if i in self.offsets]
        ended += self.random.sample(range(self.stop), self.stop // 12)
        self.pending.discard_many(np.array(ended, np.int64))
        self.offsets |= new
        return new

    def restart(self) -> None:
        self.index = DedupIndex(
            self.store, lambda: self.pending, lambda sizes: self.random.randint(0, 3 * len(sizes))
        )
        self.index.load(0)

    def check(self) -> None:
        self.index.floor = self.start
        live = {i: n for i, n in self.offsets.items() if n >= self.start or n in self.pending}
        for ids in (self.random.sample(self.names, 200), self.random.sample(self.names, 5)):
            assert (self.index.find(ids) or [None] * len(ids)) == list(map(live.get, ids))


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize(("seed", "window"), [(0, 0), (1, 100), (2, 400), (3, 10_000)])
def test_lookups_are_right_at_every_step_of_a_checkpoint_and_after_a_crash_there(seed, window):
    model = Model(seed)
    for _ in range(80):
        new = model.publish(model.random.choice([0, 1, 20, 25, 60]))
        model.start = max(0, model.stop - window)
        model.index.add(new)
        if model.random.random() < 0.2:  # A crash before the write; the log restores `new`.
            list(model.index.begin_checkpoint(Cut(0, expired_offset=model.start)).puts)
            model.restart()
            model.index.add(new)
        model.store.write(*model.index.begin_checkpoint(Cut(0, expired_offset=model.start))[:2])
        model.index.load_filters()
        model.check()
        if model.random.random() < 0.2:
            model.restart()
        else:
            model.index.end_checkpoint()
        model.check()
    model.pending = PendingSet()
    for _ in range(100):
        save(model.index, model.store, model.stop)
    assert [key for key, _ in model.store.scan()] == [b"ended:all", b"ids:", b"lingers:all"]


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
def test_merges_keep_up_with_new_tables():
    index, _ = filled(300, 24)
    assert len(index._saved.filters) <= 16


@pytest.mark.long
def test_new_ids_are_rarely_looked_up_in_the_store(monkeypatch):
    index, store = filled(6, 10_000)
    assert index.find([b"%d" % n for n in range(0, 60_000, 7)]) == list(range(0, 60_000, 7))
    reads = []
    get_many = store.get_many
    monkeypatch.setattr(store, "get_many", lambda keys: reads.append(keys) or get_many(keys))
    assert index.find([b"%d new" % n for n in range(10_000)]) is None
    assert 0 < len(reads) < 70


def test_a_missing_block_is_an_error_instead_of_a_new_id():
    index, store = filled(1, 10)
    store.write((), [next(store.scan(b"ids:\0"))[0]])
    with pytest.raises(ViewsCorrupt, match="dedup index"):
        index.find([b"3"])


def test_a_partition_borrows_filter_memory_until_another_needs_its_share():
    memory = DedupMemory(100)
    assert memory.reserve(b"a", [10, 30, 50, 70]) == 3
    assert memory.reserve(b"b", [20, 30, 40]) == 2
    assert memory.reserve(b"a", [10, 30, 50]) == 2
    memory.release(b"b")
    assert memory.reserve(b"a", [10, 30, 50]) == 3
