"""Tracking of the events that may have crashed a consumer (guarantee I19).

Consumers do not report each event that they start, so a first crash could be due to any event that
the consumer held. Each further crash narrows the search:

1. Every event that the consumer held becomes SUSPECTED. Consumers must claim such an event before
   they start it.
2. A suspected event that was claimed becomes ISOLATED. Consumers run such an event alone.
3. An isolated event that was claimed has failed an attempt.

An isolated event that runs for much longer than it did before its crashes has not caused them. It is
then only suspected again, so that a harmless long job does not take a whole worker for its length.
"""

from enum import IntEnum
from typing import Final, NamedTuple

from chronosdb.sched.runs import NO_RUNS, RunSet

#: An event runs alone for twice its longest run that ended in a crash, and this much more.
_ALONE_EXTRA_MS: Final = 5000


class Suspicion(IntEnum):
    """The precautions that an event needs. The values are sent to clients."""

    NONE = 0
    SUSPECTED = 1
    ISOLATED = 2


class _Runs(NamedTuple):
    """When a suspect was last claimed, and for how long it must run alone once it is isolated."""

    claimed_ms: int
    alone_ms: int


class Suspects:
    """The suspicion level of each unsettled event of one group in one partition."""

    __slots__ = ("_isolated", "_runs", "_suspected")

    def __init__(self) -> None:
        # Invariant: `_isolated` is a subset of `_suspected`.
        self._suspected = self._isolated = NO_RUNS
        # By position. Invariant: its keys are a subset of `_suspected`.
        self._runs: dict[int, _Runs] = {}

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

    def alone_ms(self, position: int) -> int | None:
        """Return for how long an event must run alone: 0 if not at all, or None until it ends."""
        if position not in self._isolated:
            return 0
        runs = self._runs.get(position)
        return (runs and runs.alone_ms) or None

    def note_claim(self, start: int, stop: int, now_ms: int) -> None:
        """Record that the events numbered `[start, stop)` start."""
        for position in self._among(start, stop):
            self._runs[position] = _Runs(now_ms, self._runs.get(position, _Runs(0, 0)).alone_ms)

    def note_crash(self, start: int, stop: int, now_ms: int) -> None:
        """Record that a consumer has crashed while it ran the events numbered `[start, stop)`."""
        for position in self._among(start, stop):
            if (runs := self._runs.get(position)) is not None:
                alone_ms = 2 * max(0, now_ms - runs.claimed_ms) + _ALONE_EXTRA_MS
                self._runs[position] = runs._replace(alone_ms=max(runs.alone_ms, alone_ms))

    def end_isolation(self, position: int) -> None:
        """Let other events run beside one that has run alone for `alone_ms`."""
        self._isolated.remove(position, position + 1)

    def escalate(self, start: int, stop: int) -> None:
        """Raise the suspicion of the events numbered `[start, stop)` by one level."""
        if self._suspected is NO_RUNS:  # Most groups never have a suspect, and save the memory.
            self._suspected = RunSet()
            self._isolated = RunSet()
        for run in self._suspected.overlaps(start, stop):
            self._isolated.add(*run)
        self._suspected.add(start, stop)

    def clear(self, start: int, stop: int) -> None:
        """Stop suspecting the events numbered `[start, stop)`."""
        if self._suspected.count:
            for position in self._among(start, stop) if self._runs else ():
                self._runs.pop(position, None)
            self._suspected.remove(start, stop)
            self._isolated.remove(start, stop)

    def _among(self, start: int, stop: int) -> list[int]:
        """Return the suspects among the events numbered `[start, stop)`."""
        return [at for run in self._suspected.overlaps(start, stop) for at in range(*run)]
