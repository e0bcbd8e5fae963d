"""The events of a fair group that wait for their first delivery, by key, in bounded memory.

A key's *line* lists only its first runs of consecutive positions. For the rest of its events, the
*tail*, only the range of positions in which they lie is kept. When the line runs low, it is
*refilled*: the keys in that range are read from the log again. Keys whose tails overlap share those
reads.
"""

import struct
from bisect import bisect_right
from itertools import groupby
from typing import TYPE_CHECKING, Final

from chronosdb.sched.look_ahead import READ_STEP

if TYPE_CHECKING:
    from collections.abc import Sequence

    from chronosdb.sched.runs import Run, RunSet

#: All lines together list about `LISTED` runs. Each gets an equal part, but at least `_LINE_MIN`
#: and at most `LINE_MAX`.
LISTED: Final = 524_288
LINE_MAX: Final = 8192
_LINE_MIN: Final = 4
_RUN: Final = struct.Struct("qq")


class _Line:
    """One key's packed runs in ascending order, and its tail `[start, stop)`, which may be empty."""

    __slots__ = ("is_refilling", "runs", "start", "stop")

    def __init__(self) -> None:
        self.runs = bytearray()
        self.start = 0
        self.stop = 0
        self.is_refilling = False

    def append(self, start: int, stop: int) -> None:
        """List a run that follows all others."""
        last = len(self.runs) - _RUN.size
        if self.runs and (run := _RUN.unpack_from(self.runs, last))[1] == start:
            _RUN.pack_into(self.runs, last, run[0], stop)
        else:
            self.runs += _RUN.pack(start, stop)

    def insert(self, position: int) -> None:
        """List a position in its place, unless it is listed."""
        runs = self.runs
        places = range(0, len(runs), _RUN.size)
        at = _RUN.size * bisect_right(places, position, key=lambda i: _RUN.unpack_from(runs, i)[0])
        if at and (before := _RUN.unpack_from(runs, at - _RUN.size))[1] >= position:
            _RUN.pack_into(runs, at - _RUN.size, before[0], max(before[1], position + 1))
        else:
            runs[at:at] = _RUN.pack(position, position + 1)


class KeyLines:
    """The lines of all keys of one queue.

    An event that has ended is not searched for. It stays listed until it reaches the front of its
    line.
    """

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
        """The number of positions from which keys must be read again."""
        return len(self._refills)

    def extend(self, start: int, keys: Sequence[bytes]) -> None:
        """Add the events from `start` on, given their keys. They follow all earlier events."""
        nbytes = self._line_bytes()
        for key, same in groupby(keys):
            stop = start + len(list(same))
            if (line := self._lines.get(key)) is None:
                line = self._lines[key] = _Line()
            if line.start < line.stop:
                line.stop = stop
            elif len(line.runs) < nbytes:
                line.append(start, stop)
            else:
                line.start = start
                line.stop = stop
            start = stop

    def put_back(self, key: bytes, position: int) -> None:
        """List an event again in position order, unless it lies in the key's tail."""
        line = self._lines.setdefault(key, _Line())
        if not line.start <= position < line.stop:
            line.insert(position)

    def first(self, key: bytes, taken: RunSet) -> Run | None:
        """Return a key's first run of listed events that are not `taken`, or None.

        The runs before it are dropped. If the line is running low and has a tail, this asks for a
        refill.
        """
        if (line := self._lines.get(key)) is None:
            return None
        runs = line.runs
        gap = None
        while runs and (gap := taken.next_gap(*_RUN.unpack_from(runs))) is None:
            del runs[: _RUN.size]
        if line.start >= line.stop:
            if gap is None:
                del self._lines[key]
        elif not line.is_refilling and len(runs) <= self._line_bytes() // 2:
            line.is_refilling = True
            self._refills.setdefault(line.start - line.start % READ_STEP, set()).add(key)
        return gap

    def wanted(self) -> int | None:
        """Return the position from which to read keys for `refill`, or None if no line needs any.

        The result stays the same until `refill` is called.
        """
        if self._wanted is None and self._refills:
            self._reads += 1
            # Alternate between the lowest position, so that overlapping reads merge, and the oldest
            # request, so that no key starves.
            self._wanted = min(self._refills) if self._reads % 2 else next(iter(self._refills))
        return self._wanted

    def refill(self, start: int, keys: Sequence[bytes], end: int, taken: RunSet) -> list[bytes]:
        """Move events from the tails into their lines, and return the keys whose lines changed.

        `keys` are those of the events from `start` on. The caller may skip ahead from `wanted` to
        `start` only if no event waits in between. No tail reaches beyond `end`. Events that are
        `taken` are not listed.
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
        """Add the events that were read to the lines in `refilling`; return the keys that changed.

        A key leaves that set when its line is full or its tail is used up. Another key joins the
        set if the read passes the start of its tail.
        """
        changed: dict[bytes, None] = {}
        nbytes = self._line_bytes()
        for position, key in enumerate(keys, start):
            line = self._lines.get(key)
            if line is None or not line.start <= position < line.stop:
                continue
            if key not in refilling and (line.is_refilling or position > line.start):
                continue
            has_room = len(line.runs) < nbytes
            if has_room:
                changed[key] = None
                if position not in taken:
                    line.append(position, position + 1)
            line.start = position + has_room
            line.is_refilling = has_room and line.start < line.stop
            if line.is_refilling:
                refilling.add(key)
            else:
                refilling.discard(key)
        return list(changed)

    def _line_bytes(self) -> int:
        """Return the size limit of one line, which falls as the number of keys grows."""
        return _RUN.size * min(LINE_MAX, max(_LINE_MIN, LISTED // (len(self._lines) + 1)))
