"""A partition's timers during checkpoints, and when the wheel holds only some of them."""

from unittest.mock import Mock

import numpy as np
import pytest

from chronosdb.node.partition.stored.view import Cut
from chronosdb.node.partition.views import timer_runs
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.node.partition.views.timers import Timers
from chronosdb.wal import MemoryKV
from tests.support.timers import timers_between

NOW_MS = 1_900_000_000_000


def listed(timers: Timers) -> list[int]:
    return [
        o for due in timers_between(timers, NOW_MS, NOW_MS + 10**6) for o in due.offsets.tolist()
    ]


def test_a_running_checkpoint_shows_every_timer_once():
    store = MemoryKV()
    timers = Timers(store, NOW_MS, TimerMemory())
    first = 0
    for lsn in (100, 200):
        timers.publish(NOW_MS + np.arange(5, dtype=np.int64), first)
        timers.place()
        first += 5
        for row in timers.begin_checkpoint(Cut(lsn)).puts:
            store.write([row])
            assert sorted(listed(timers)) == list(range(first))
        timers.end_checkpoint()
        assert sorted(listed(timers)) == list(range(first))


def test_a_second_checkpoint_at_the_same_lsn_hides_no_timers():
    store = MemoryKV()
    timers = Timers(store, NOW_MS, TimerMemory())
    timers.publish(NOW_MS + np.arange(5, dtype=np.int64), 0)
    timers.place()
    for _ in range(2):
        store.write(timers.begin_checkpoint(Cut(100)).puts)
        assert listed(timers) == list(range(5))
        timers.end_checkpoint()


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(timer_runs, "PAGE_TIMERS", 16)


def partly_loaded() -> tuple[MemoryKV, Timers]:
    """Save 1,000 timers, one per second, with a wheel that holds at most 64."""
    store = MemoryKV()
    timers = Timers(store, NOW_MS, TimerMemory(64 * 16))
    timers.publish(NOW_MS + 1000 * np.arange(1, 1001, dtype=np.int64), 0)
    timers.place()
    store.write(timers.begin_checkpoint(Cut(100)).puts)
    timers.end_checkpoint()
    return store, timers


def fired(timers: Timers) -> list[int]:
    """Fire every timer on time, and return the offsets in order."""
    offsets: list[int] = []
    while (wakeup_ms := timers.next_wakeup_ms()) is not None:
        due = timers.expire(wakeup_ms, 10)
        timers.fire(due)
        offsets += due.offsets.tolist()
        assert len(timers.wheel) <= 64
    return offsets


def test_the_wheel_holds_no_more_than_its_share():
    _, timers = partly_loaded()
    assert 0 < len(timers.wheel) <= 64
    assert fired(timers) == list(range(1000))


def test_the_wheel_holds_no_more_than_its_share_after_the_clock_was_ahead():
    timers = Timers(MemoryKV(), NOW_MS, TimerMemory(64 * 16))
    assert not timers.expire(NOW_MS + 86_400_000, 10).size
    for first in range(0, 1000, 10):
        timers.publish(NOW_MS + 1000 * np.arange(first + 1, first + 11, dtype=np.int64), first)
        timers.place()
        assert not timers.expire(NOW_MS, 10).size
        assert len(timers.wheel) <= 64
    assert fired(timers) == list(range(1000))


def test_a_restart_loads_only_the_next_timers():
    store, _ = partly_loaded()
    timers = Timers(store, NOW_MS, TimerMemory(64 * 16))
    timers.load(100)
    timers.fill()
    assert 0 < len(timers.wheel) <= 64
    assert fired(timers) == list(range(1000))


def test_overdue_cancelled_timers_are_skipped_during_recovery(monkeypatch):
    store, timers = partly_loaded()
    timers.cancel(np.arange(990, dtype=np.int64))
    store.write(timers.begin_checkpoint(Cut(200)).puts)
    timers.end_checkpoint()
    later_ms = NOW_MS + 995 * 1000
    timers = Timers(store, later_ms, TimerMemory(64 * 16))
    timers.load(200)
    timers.fill()
    reads = Mock(wraps=store.get_many)
    monkeypatch.setattr(store, "get_many", reads)
    assert timers.expire(later_ms, 100).offsets.tolist() == [990, 991, 992, 993, 994]
    assert reads.call_count <= 1


def test_only_fully_loaded_intervals_are_counted():
    """About 32 timers are loaded, which covers 20 seconds but not a minute."""
    _, timers = partly_loaded()
    assert timers.count_due([NOW_MS, NOW_MS + 20_000, NOW_MS + 60_000]) == [19]


def test_a_checkpoint_of_an_empty_wheel_keeps_unloaded_timers():
    store, timers = partly_loaded()
    loaded = len(timers.wheel)
    timers.fire(timers.expire(NOW_MS + 1000 * loaded, loaded))
    assert not timers.wheel
    puts, deletes, _ = timers.begin_checkpoint(Cut(200))
    store.write(puts, deletes)
    timers.end_checkpoint()
    assert fired(timers) == list(range(loaded, 1000))


def load(timers: Timers) -> int:
    """Do the loader's work, and return the number of its reads."""
    reads = 0
    while timers.has_capacity:
        with timers.missing() as view:
            timers.load_portion(timers.read(view))
        reads += 1
    return reads


def tie() -> Timers:
    """Save 1,000 timers of one instant, with a wheel that holds at most 64."""
    store = MemoryKV()
    timers = Timers(store, NOW_MS, TimerMemory(64 * 16))
    timers.publish(np.full(1000, NOW_MS + 10**6), 0)
    timers.place()
    store.write(timers.begin_checkpoint(Cut(100)).puts)
    timers.end_checkpoint()
    load(timers)
    return timers


def test_a_tie_loads_in_parts_and_fires_in_order():
    timers = tie()
    assert 0 < len(timers.wheel) <= 64
    timers.publish(np.full(5, NOW_MS + 10**6), 1000)
    timers.place()
    assert fired(timers) == list(range(1005))


def test_a_publish_does_not_reload_a_tie():
    timers = tie()
    for offset in range(1000, 1010):
        timers.publish(np.array([NOW_MS + offset]), offset)
        timers.place()
        assert load(timers) == 0
