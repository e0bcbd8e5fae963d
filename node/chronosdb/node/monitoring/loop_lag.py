"""Measures event loop lag, which delays every timer on the node."""

from typing import Final

import trio

from chronosdb.node.partition.writing.counters import DURATION_S
from chronosdb.node.partition.writing.histogram import Histogram
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until

_SLEEP_S: Final = 0.1


class LoopLag:
    """A histogram of how late the event loop wakes a sleeping task."""

    def __init__(self) -> None:
        self.seconds = Histogram(DURATION_S)

    async def run(self) -> None:
        """Measure event loop lag ten times per second until cancelled.

        Do not run this in simulated-time tests: the frequent wakeups slow them down.
        """
        while True:
            wanted_s = next_tick_s(_SLEEP_S)
            await wait_until(wanted_s)
            self.seconds.add(trio.current_time() - wanted_s)
