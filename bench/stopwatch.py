"""Measurement of elapsed time and of CPU time, which is less sensitive to machine load."""

import time
from dataclasses import dataclass

from bench.errors import BenchError


@dataclass(frozen=True, slots=True)
class Spent:
    """The elapsed and CPU time of a task."""

    wall_s: float
    cpu_s: float


@dataclass(frozen=True, slots=True)
class Counted(Spent):
    """The elapsed and CPU time of a task, and the number of events it processed."""

    events: int


class Stopwatch:
    """A timer that starts when it is created."""

    def __init__(self) -> None:
        self._wall_s = time.perf_counter()
        self._cpu_s = time.process_time()

    def spent(self) -> Spent:
        """Return the elapsed time and this process's CPU time so far."""
        return Spent(time.perf_counter() - self._wall_s, time.process_time() - self._cpu_s)

    def counted(self, events: int) -> Counted:
        """Return the time spent so far on `events` events.

        Raises:
            BenchError: no event was processed.
        """
        if not events:
            raise BenchError("no event got through within the time limit")
        spent = self.spent()
        return Counted(spent.wall_s, spent.cpu_s, events)
