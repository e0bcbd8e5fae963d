"""Time that passed, and time that a processor worked: the second holds still on a busy machine."""

from __future__ import annotations

import time
from dataclasses import dataclass

from bench.errors import BenchError


@dataclass(frozen=True, slots=True)
class Spent:
    """What some work of this process took."""

    wall_s: float
    cpu_s: float


@dataclass(frozen=True, slots=True)
class Counted(Spent):
    """The cost of work that may end at a time limit, and the events that it got through."""

    events: int


class Stopwatch:
    """Runs from its creation."""

    def __init__(self) -> None:
        self._wall_s = time.perf_counter()
        self._cpu_s = time.process_time()

    def spent(self) -> Spent:
        """Until now; of all threads of this process."""
        return Spent(time.perf_counter() - self._wall_s, time.process_time() - self._cpu_s)

    def counted(self, events: int) -> Counted:
        """Return the time spent so far on `events` events.

        Raises:
            BenchError: there were none.
        """
        if not events:
            raise BenchError("no event got through within the time limit")
        spent = self.spent()
        return Counted(spent.wall_s, spent.cpu_s, events)
