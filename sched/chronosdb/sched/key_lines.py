"""The events that wait for their first delivery, by key, in memory that no backlog can fill.

A key's *line* lists only its first positions. Of the rest, its *tail*, just the range is kept, and is
read again when the line runs low. Keys whose tails overlap share those reads.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import TYPE_CHECKING, Final

from chronosdb.sched.look_ahead import READ_STEP

if TYPE_CHECKING:
    from collections.abc import Sequence

    from chronosdb.sched.runs import RunSet

#: The lines share this many positions equally, within the bounds for one line.
LISTED: Final = 1_048_576
LINE_MAX: Final = 8192
_LINE_MIN: Final = 4


class _Line:
    """One key's positions in ascending order, and its tail `[start, stop)`, which may be empty."""

    __slots__ = ("is_refilling", "positions", "start", "stop")

    def __init__(self) -> None:
        self.positions = array("q")
        self.start = 0
        self.stop = 0
        self.is_refilling = False


class KeyLines:
    """The lines of one queue. An event that has ended stays listed until it comes up."""

    __slots__ = ("_lines", "_reads", "_refills", "_wanted")

    def __init__(self) -> None:
        self._lines: dict[bytes, _Line] = {}
        # Invariant: each key that is refilling is here once, under the position to read next.
        self._refills: dict[int, set[bytes]] = {}
        self._wanted: int | None = None
        self._reads = 0

    def __len__(self) -> int:
        return len(self._lines)

    @property
    def refills(self) -> int:
        """The number of places at which keys must be read again."""
        return len(self._refills)

    def extend(self, start: int, keys: Sequence[bytes]) -> None:
        """Add consecutive events, which follow all earlier ones."""
        size = self._size()
        for position, key in enumerate(keys, start):
            if (line := self._lines.get(key)) is None:
                line = self._lines[key] = _Line()
            if line.start < line.stop:
                line.stop = position + 1
            elif len(line.positions) < size:
                line.positions.append(position)
            else:
                line.start = position
                line.stop = position + 1

    def put_back(self, key: bytes, position: int) -> None:
        """List an event again, in its place."""
        line = self._lines.setdefault(key, _Line())
        if not line.start <= position < line.stop:
            index = bisect_left(line.positions, position)
            if position not in line.positions[index : index + 1]:
                line.positions.insert(index, position)

    def first(self, key: bytes, taken: RunSet) -> int | None:
        """Return a key's first listed position that is not `taken`, and drop those before it."""
        if (line := self._lines.get(key)) is None:
            return None
        positions = line.positions
        count = 0
        while count < len(positions) and positions[count] in taken:
            count += 1
        del positions[:count]
        if line.start >= line.stop:
            if not positions:
                del self._lines[key]
        elif not line.is_refilling and len(positions) <= self._size() // 2:
            line.is_refilling = True
            self._refills.setdefault(line.start - line.start % READ_STEP, set()).add(key)
        return positions[0] if positions else None

    def wanted(self) -> int | None:
        """Return the position from which `refill` needs keys. It stays the same until then."""
        if self._wanted is None and self._refills:
            self._reads += 1
            # The lowest catches up and merges with the others. The oldest must not wait for that.
            self._wanted = min(self._refills) if self._reads % 2 else next(iter(self._refills))
        return self._wanted

    def refill(self, start: int, keys: Sequence[bytes], end: int, taken: RunSet) -> list[bytes]:
        """List events of the tails that are not `taken`; return the keys whose lines have changed.

        No event waits between `wanted` and `start`, and no tail reaches beyond `end`.
        """
        assert self._wanted is not None
        refilling = self._refills.pop(self._wanted)
        self._wanted = None
        changed = self._list(start, keys, refilling, taken)
        if (stop := start + len(keys)) >= end:
            for key in sorted(refilling):
                line = self._lines[key]
                line.start = line.stop
                line.is_refilling = False
                changed.append(key)
        elif refilling:
            fewer, more = sorted((refilling, self._refills.get(stop, set())), key=len)
            more.update(fewer)
            self._refills[stop] = more
        return changed

    def _list(
        self, start: int, keys: Sequence[bytes], refilling: set[bytes], taken: RunSet
    ) -> list[bytes]:
        """Extend the `refilling` lines. Those that are done leave, and others join at their tails."""
        changed: dict[bytes, None] = {}
        size = self._size()
        for position, key in enumerate(keys, start):
            line = self._lines.get(key)
            if line is None or not line.start <= position < line.stop:
                continue
            if key not in refilling and (line.is_refilling or position > line.start):
                continue
            has_room = len(line.positions) < size
            if has_room:
                changed[key] = None
                if position not in taken:
                    line.positions.append(position)
            line.start = position + has_room
            line.is_refilling = has_room and line.start < line.stop
            if line.is_refilling:
                refilling.add(key)
            else:
                refilling.discard(key)
        return list(changed)

    def _size(self) -> int:
        return min(LINE_MAX, max(_LINE_MIN, LISTED // (len(self._lines) + 1)))
