"""A reference cycle that nobody knows of costs a bounded amount of memory."""

import gc
import platform
import weakref

import pytest
import trio

from chronosdb.node.runtime.resources import heap_watch


class Cycle:
    def __init__(self):
        self.data = bytes(4 * 2**20)
        self.me = self


@pytest.fixture
async def watched(clock, nursery, monkeypatch):  # noqa: ARG001
    """Watch a process that never collects by itself, as if its heap were small."""
    monkeypatch.setattr(heap_watch, "_GROWTH", 0)
    monkeypatch.setattr(heap_watch, "_CPU_SHARE", 1)
    gc.collect()
    gc.disable()
    nursery.start_soon(heap_watch.HeapWatch().run)
    try:
        yield
    finally:
        gc.enable()


@pytest.mark.long
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc reports bytes")
async def test_garbage_stays_bounded_over_several_collections(watched):  # noqa: ARG001
    cycles = weakref.WeakSet()
    for _ in range(20):
        cycles.add(Cycle())
        await trio.sleep(1)
        assert len(cycles) < 10


@pytest.mark.long
async def test_a_steady_heap_is_not_collected(watched):  # noqa: ARG001
    cycle = weakref.ref(Cycle())
    await trio.sleep(10)
    assert cycle() is not None


@pytest.mark.long
async def test_frozen_garbage_is_collected_once_the_heap_has_doubled(clock, nursery, monkeypatch):  # noqa: ARG001
    heap = [2**30]
    monkeypatch.setattr(heap_watch.HeapWatch, "_measure", lambda _: heap_watch._Heap(heap[0], 0))
    monkeypatch.setattr(heap_watch, "_SLOW_S", 0)
    monkeypatch.setattr(heap_watch, "_CPU_SHARE", 1)
    nursery.start_soon(heap_watch.HeapWatch().run)
    kept = [Cycle()]
    cycle = weakref.ref(kept[0])
    alive = []
    for _ in range(3):
        heap[0] += heap[0] // 3
        await trio.sleep(2)
        kept.clear()
        alive.append(cycle() is not None)
    assert alive == [True, True, False]
