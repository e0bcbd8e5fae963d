"""Cheap waits for periodic tasks, whose wakeups take most of a quiet node's CPU time."""

import trio

from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.loop.driver import current_driver


def next_tick_s(interval_s: float) -> float:
    """Return the next multiple of an interval on trio's clock, so that tasks share a wakeup."""
    # The margin keeps a rounding error from returning the present tick.
    return round((trio.current_time() / interval_s + 1.001) // 1 * interval_s, 6)


async def wait_until(deadline_s: float, signal: Signal | None = None) -> None:
    """Wait until `deadline_s` on trio's clock, or until `signal` is set.

    Under a driver this is cheaper than a trio timeout, because it needs no cancel scope and raises
    no exception. But the driver scans all such waiters at every pass, so use this only in tasks
    that exist once per node, not once per partition.
    """
    signal = signal or Signal()
    if (driver := current_driver()) is None:
        with trio.move_on_at(deadline_s):
            await signal.wait()
        return
    driver.sleepers[signal] = deadline_s
    try:
        await signal.wait()
    finally:
        del driver.sleepers[signal]
