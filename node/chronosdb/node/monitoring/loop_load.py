"""Measures how busy the event loop is, and how long deliveries wait for their turn in it."""

from collections import deque
from typing import Final

import trio

from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.partition.writing.lateness import LATE_MS, Lateness
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.loop.driver import Driver
from chronosdb.node.runtime.scheduling.agenda import Agenda

_SAMPLE_S: Final = 1.0
#: `LoopLoad.busy` covers this many intervals between samples.
_INTERVALS: Final = 10


class LoopLoad:
    """The time in which the event loop is not waiting for work.

    Unlike CPU time, it includes the loop's waits for a CPU and for the GIL.
    """

    def __init__(self, senders: Agenda, lateness: Lateness) -> None:
        self._senders = senders
        self.lateness = lateness
        #: The seconds since `run` began, and the busy ones among them.
        self._samples = deque([(0.0, 0.0)], maxlen=_INTERVALS + 1)

    def busy(self) -> float | None:
        """Return the busy share of about the last ten seconds, or None before the first sample."""
        (first_s, before_s) = self._samples[0]
        (last_s, busy_s) = self._samples[-1]
        return round((busy_s - before_s) / (last_s - first_s), 3) if last_s else None

    def metrics(self) -> list[Metric]:
        """Describe the load of the event loop, and the node's lateness."""
        share = "Share of the last 10 s in which the event loop was not waiting for work."
        busy = "Time in which the event loop was not waiting for work."
        late = f"Seconds in which the node itself delayed events by more than {LATE_MS} ms."
        return [
            single_metric("event_loop_busy_ratio", share, self.busy() or 0.0),
            single_metric("event_loop_busy_seconds", busy, self._samples[-1][1], counts=True),
            single_metric("late_seconds", late, self.lateness.total_s, counts=True),
        ]

    async def run(self, driver: Driver) -> None:
        """Take a sample every second until cancelled."""
        began_s = trio.current_time()
        idle_s = driver.idle_s
        while True:
            await wait_until(next_tick_s(_SAMPLE_S))
            elapsed_s = trio.current_time() - began_s
            self._samples.append((elapsed_s, elapsed_s - (driver.idle_s - idle_s)))
            await self._time_a_turn()

    async def _time_a_turn(self) -> None:
        """Queue up with the deliveries, which can be late although their events fired in time."""
        queued_s = trio.current_time()
        called = Signal()

        def note() -> None:
            if (delay_ms := round((trio.current_time() - queued_s) * 1000)) > LATE_MS:
                self.lateness.add(delay_ms)
            called.set()

        self._senders.soon(note)
        await called.wait()
