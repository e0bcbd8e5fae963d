"""Clock readings and wakeups under drift (I3, I17)."""

import sys
import time
from itertools import count

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from chronosdb.node.runtime.clocks.clock import Clock, system_clock
from chronosdb.node.runtime.clocks.timekeeper import SavedTime, TimeOptions
from chronosdb.node.runtime.concurrency.signal import Signal
from tests.support.in_process import HOLD_MS, START_MS, broker
from tests.support.partition_log import read_log
from tests.support.raw_client import event


@pytest.mark.parametrize(("wall_ns", "shown_ms"), [(1_999_999, 1), (2_000_000, 2), (2_000_001, 2)])
def test_now_ms_rounds_down(wall_ns: int, shown_ms: int) -> None:
    assert Clock(lambda: wall_ns).now_ms() == shown_ms


async def test_accumulated_drift_wakes_waiters(clock: MockClock) -> None:
    """The wall clock gains 1 ms per check, which by itself is below the step threshold."""
    del clock
    gaining = Clock(lambda: round(trio.current_time() * 1.002e9))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(gaining.watch)
        signal = Signal()
        while gaining.now_ms() < 100_000:
            await gaining.wait(signal, 100_000)
        late_ms = gaining.now_ms() - 100_000
        nursery.cancel_scope.cancel()
    assert late_ms <= 6


@pytest.mark.long
async def test_a_long_wait_never_ends_late(clock: MockClock) -> None:
    """With `watch` running, the wait returns early exactly once."""
    del clock
    wall = Clock(lambda: round(trio.current_time() * 1e9))
    signal = Signal()
    for watched in (True, False):
        async with trio.open_nursery() as nursery:
            if watched:
                nursery.start_soon(wall.watch)
                await wait_all_tasks_blocked()
            until_ms = wall.now_ms() + 3_600_123
            waits = 0
            while wall.now_ms() < until_ms:
                await wall.wait(signal, until_ms)
                waits += 1
            assert wall.now_ms() == until_ms
            assert waits == 1 + watched
            nursery.cancel_scope.cancel()


async def test_no_event_is_due_later_than_its_fire_record(clock: MockClock) -> None:
    """The clock advances between any two readings, so a write group must read it only once."""
    async with broker(clock, start=False) as node:
        readings = count()
        node._make_clock = lambda wall: Clock(lambda: wall() + next(readings) * 1_000_000)
        await node.start()
        client = await node.connect()
        await client.create_topic("t")
        first_ms = START_MS + next(readings) + 1000
        await client.publish(*(event(f"e{i}", first_ms + i) for i in range(500)))
        await client.subscribe()
        assert len(await client.events(500)) == 500
        fired = read_log(node.disk).fired
    assert len(fired) == 500
    assert [due_ms for _, due_ms, log_ms in fired if due_ms > log_ms] == []


def test_only_a_full_disk_counts_downtime_at_once() -> None:
    clock = Clock(lambda: 9000 * 10**6, lambda: 0)
    clock.guard(TimeOptions(1000, 0, 60_000, in_cluster=False), SavedTime(2000, 0, []))
    assert [clock.retention_ms(lambda: True), clock.retention_ms(lambda: False)] == [2000, 9000]


def test_a_pause_between_two_readings_is_no_step() -> None:
    seconds = iter([0, 0, 0, 0, 0, 0, 1, 1, 1, 9, 9, 9, 9])

    def read_ns() -> int:
        return next(seconds) * 10**9

    clock = Clock(read_ns, read_ns)
    clock.guard(TimeOptions(1000, 0, 60_000, in_cluster=False), None)
    assert clock.now_ms() == 9000
    assert clock.keeper.steps == 0


@pytest.mark.skipif(sys.platform != "linux", reason="the clocks are those of Linux")
@pytest.mark.parametrize(("is_suspend", "ahead_ms"), [(True, 3_600_000), (False, 0)])
def test_a_suspend_is_not_held_like_a_step(monkeypatch, is_suspend: bool, ahead_ms: int) -> None:
    clocks_ns = {time.CLOCK_REALTIME: 0, time.CLOCK_BOOTTIME: 0, time.CLOCK_MONOTONIC: 0}
    monkeypatch.setattr(time, "clock_gettime_ns", clocks_ns.get)
    monkeypatch.setattr(time, "time_ns", lambda: clocks_ns[time.CLOCK_REALTIME])
    clock = system_clock()
    clock.guard(TimeOptions(1000, HOLD_MS, 60_000, in_cluster=False), None)
    clocks_ns[time.CLOCK_REALTIME] = 3600 * 10**9
    clocks_ns[time.CLOCK_BOOTTIME] = 3600 * 10**9 if is_suspend else 0
    assert clock.now_ms() == ahead_ms


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux names its boots")
def test_a_real_clock_knows_its_boot() -> None:
    assert system_clock().boot
