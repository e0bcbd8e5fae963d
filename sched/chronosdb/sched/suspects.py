"""Tracking of the events that may have crashed a consumer (guarantee I19).

Consumers do not report each event that they start, so a first crash could be due to any event that
the consumer held. Each further crash narrows the search:

1. Every event that the consumer held becomes SUSPECTED. Consumers must claim such an event before
   they start it.
2. A suspected event that was claimed becomes ISOLATED. Consumers run such an event alone.
3. An isolated event that was claimed has failed an attempt.
"""

from __future__ import annotations

from enum import IntEnum

from chronosdb.sched.runs import RunSet


class Suspicion(IntEnum):
    """The precautions that an event needs. The values are sent to clients."""

    NONE = 0
    SUSPECTED = 1
    ISOLATED = 2


class Suspects:
    """The suspicion level of each unsettled event of one group in one partition."""

    __slots__ = ("_isolated", "_suspected")

    def __init__(self) -> None:
        # Invariant: `_isolated` is a subset of `_suspected`.
        self._suspected = RunSet()
        self._isolated = RunSet()

    def __bool__(self) -> bool:
        return self._suspected.count > 0

    def isolated(self) -> list[tuple[int, int]]:
        """Return the ranges of the isolated events."""
        return list(self._isolated)

    def level(self, position: int) -> Suspicion:
        """Return the suspicion level of the event numbered `position`."""
        if position not in self._suspected:
            return Suspicion.NONE
        return Suspicion.ISOLATED if position in self._isolated else Suspicion.SUSPECTED

    def split(self, start: int, stop: int) -> list[tuple[int, int, Suspicion]]:
        """Divide the events numbered `[start, stop)` into ranges of equal suspicion."""
        parts = [(*run, Suspicion.NONE) for run in self._suspected.gaps(start, stop)]
        for suspected in self._suspected.overlaps(start, stop):
            parts += [(*run, Suspicion.SUSPECTED) for run in self._isolated.gaps(*suspected)]
            parts += [(*run, Suspicion.ISOLATED) for run in self._isolated.overlaps(*suspected)]
        return sorted(parts)

    def escalate(self, start: int, stop: int) -> None:
        """Raise the suspicion of the events numbered `[start, stop)` by one level."""
        for run in self._suspected.overlaps(start, stop):
            self._isolated.add(*run)
        self._suspected.add(start, stop)

    def clear(self, start: int, stop: int) -> None:
        """Stop suspecting the events numbered `[start, stop)`."""
        if self._suspected.count:
            self._suspected.remove(start, stop)
            self._isolated.remove(start, stop)
