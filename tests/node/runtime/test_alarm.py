"""Sub-millisecond wakeups of the event loop."""

from __future__ import annotations

import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.runtime.alarm import Alarm

#: epoll rounds this up to 3 ms.
_WAIT_S = 0.00205


async def _lateness_s(alarm: Alarm) -> float:
    deadline_s = trio.current_time() + _WAIT_S
    alarm.ring_at(deadline_s)
    await trio.sleep_until(deadline_s)
    return trio.current_time() - deadline_s


async def test_a_deadline_is_kept_to_less_than_a_millisecond() -> None:
    """Takes the best of many tries, to tolerate load. Without the alarm the best is 0.95 ms."""
    alarm = Alarm()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(alarm.run)
        await wait_all_tasks_blocked()
        assert min([await _lateness_s(alarm) for _ in range(100)]) < 0.0006
        nursery.cancel_scope.cancel()


async def test_deadlines_added_in_any_order_all_wake_the_loop() -> None:
    alarm = Alarm()
    best_s = [1.0] * 3

    async def wait(i: int, deadline_s: float) -> None:
        await trio.sleep_until(deadline_s)
        best_s[i] = min(best_s[i], trio.current_time() - deadline_s)

    async with trio.open_nursery() as ringing:
        ringing.start_soon(alarm.run)
        await wait_all_tasks_blocked()
        for _ in range(50):
            now_s = trio.current_time()
            async with trio.open_nursery() as nursery:
                for i in (1, 0, 2):
                    deadline_s = now_s + _WAIT_S * (i + 1)
                    alarm.ring_at(deadline_s)
                    nursery.start_soon(wait, i, deadline_s)
        ringing.cancel_scope.cancel()
    assert max(best_s) < 0.0006


async def test_waits_work_while_the_alarm_is_not_running() -> None:
    alarm = Alarm()
    assert await _lateness_s(alarm) >= 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(alarm.run)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert await _lateness_s(alarm) >= 0
