"""The positions of the jobs that have failed, so that a listing of them costs what it finds."""

from collections.abc import Collection, Iterable, Iterator
from heapq import merge
from itertools import groupby
from typing import Final

import msgspec

from chronosdb.node.partition.stored.records import Run
from chronosdb.sched import PendingSet

#: The statuses whose jobs are listed here.
STATUSES: Final = ("failed", "terminated", "lost")
_END: Final = 2**63 - 1
_STEP: Final = 128

_decode: Final = msgspec.msgpack.Decoder(list[tuple[str, str, bytes]]).decode


class FailedJobs:
    """One bitmap for each group and status. It may also have hidden, deleted and ended jobs."""

    __slots__ = ("_sets", "is_changed")

    def __init__(self, saved: bytes | None = None) -> None:
        rows = _decode(saved) if saved else ()
        self._sets = {(group, word): PendingSet.from_bytes(raw) for group, word, raw in rows}
        self.is_changed = False

    def __bool__(self) -> bool:
        return bool(self._sets)

    def add(self, group: str, status: str, runs: Iterable[Run]) -> None:
        """Note that jobs have got one of the `STATUSES`."""
        if (group, status) not in self._sets:
            self._sets[group, status] = PendingSet()
        for run in runs:
            self._sets[group, status].add_range(*run)
        self.is_changed = True

    def remove(self, group: str, runs: Collection[Run]) -> None:
        """Note that jobs have lost their status."""
        for key in [(group, status) for status in STATUSES if (group, status) in self._sets]:
            positions = self._sets[key]
            end = (positions.max() or 0) + 1
            for run in ((start, min(stop, end)) for start, stop in runs if start < end):
                if positions.count_between(*run):
                    positions.discard_all(positions.between(*run))
                    self.is_changed = True
            if not positions:
                del self._sets[key]

    def drop_from(self, group: str, start: int) -> None:
        """Forget a group's jobs from `start` on, which a reset repeats."""
        self.remove(group, [(max(0, start), _END)])

    def drop_before(self, first: int) -> None:
        """Forget the jobs that retention has deleted."""
        for group in dict.fromkeys(group for group, _ in self._sets):
            self.remove(group, [(0, first)])

    def following(self, group: str | None, statuses: Collection[str], start: int) -> Iterator[int]:
        """Yield the positions from `start` on, in a group or in any. Do not await meanwhile."""
        sets = self._sets.items()
        chosen = [one for (name, word), one in sets if group in {None, name} and word in statuses]
        return (at for at, _ in groupby(merge(*(_from(one, start) for one in chosen))))

    def last_before(self, stop: int) -> int | None:
        """Return the highest position below `stop`, in any group."""
        counts = ((one, one.count_below(stop)) for one in self._sets.values())
        return max((one.nth(count - 1) for one, count in counts if count), default=None)

    def to_bytes(self) -> bytes:
        """Return the row for a checkpoint."""
        self.is_changed = False
        return msgspec.msgpack.encode([(*key, one.to_bytes()) for key, one in self._sets.items()])


def _from(positions: PendingSet, start: int) -> Iterator[int]:
    while some := positions.following(start, _STEP):
        yield from some
        start = some[-1] + 1
