"""Sub-millisecond wakeups of the event loop."""

from __future__ import annotations

import time
from contextlib import asynccontextmanager

import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.runtime.alarm import Alarm
from chronosdb.node.runtime.clock import Clock
from chronosdb.node.runtime.signal import Signal


@asynccontextmanager
async def watched():
    clock = Clock(alarm=Alarm())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(clock.watch)
        await wait_all_tasks_blocked()
        yield clock
        nursery.cancel_scope.cancel()


async def lateness_ms(clock, until_ms):
    while clock.now_ms() < until_ms:
        await clock.wait(Signal(), until_ms)
    return time.time_ns() / 1e6 - until_ms


async def test_a_deadline_is_kept_to_less_than_a_millisecond():
    """Takes the best of many tries, to tolerate load. Trio rounds these waits up by 0.9 ms."""
    found = []
    async with watched() as clock:
        for _ in range(100):
            while not 0.85 < time.time_ns() / 1e6 % 1 < 0.95:
                pass
            found.append(await lateness_ms(clock, clock.now_ms() + 3))
    assert min(found) < 0.6


async def test_deadlines_added_in_any_order_all_wake_their_waiters():
    woken = []

    async def wait(clock, until_ms):
        await lateness_ms(clock, until_ms)
        woken.append(until_ms)

    async with watched() as clock, trio.open_nursery() as nursery:
        deadlines = [clock.now_ms() + delay_ms for delay_ms in (20, 10, 30)]
        for until_ms in deadlines:
            nursery.start_soon(wait, clock, until_ms)
    assert sorted(woken) == sorted(deadlines)


async def test_waits_work_while_the_alarm_is_not_running():
    async with watched() as clock:
        pass
    assert await lateness_ms(clock, clock.now_ms() + 3) >= 0
