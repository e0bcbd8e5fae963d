"""A consumer group's progress through a partition: a committed offset that allows for gaps.

An event's *position* is its number in firing order. An event is *settled* once it needs no more
deliveries. A cursor holds the lowest unsettled position, plus the settled ranges above it.
Positions that a split has hidden count as settled, and the ranges are spans (`visible.py`).

Encoding, version 1: the byte 1, then LEB128 varints. The first varint is the lowest unsettled
position. Each range adds two more: the length of the gap before it, and its own length. Both are at
least 1, so the encoding is unique. For example, settled positions {0..9, 12, 13} encode as 01 0a 02
02.
"""

from typing import TYPE_CHECKING, Final

import numpy as np

from chronosdb.sched import varint
from chronosdb.sched.errors import CorruptStateError
from chronosdb.sched.runs import RunSet
from chronosdb.sched.visible import ALL_VISIBLE, Visible

if TYPE_CHECKING:
    from chronosdb.sched.runs import Run

VERSION: Final = 1
POSITION_MAX: Final = varint.VALUE_MAX


class Cursor:
    """Tracks which of a partition's events a consumer group has finished with."""

    __slots__ = ("_above", "_low", "visible")

    def __init__(self, low: int = 0, visible: Visible = ALL_VISIBLE) -> None:
        assert 0 <= low <= POSITION_MAX
        #: The positions that the group has to settle. Only `step_over` changes it.
        self.visible = visible
        # Invariant: only `reopen` lowers it, and the first visible position from it on is unsettled.
        self._low = low
        # Invariant: every run in it starts above `low`.
        self._above = RunSet()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Cursor):
            return NotImplemented
        return self._low == other._low and list(self._above) == list(other._above)

    __hash__ = None  # type: ignore[assignment]  # a cursor changes

    def __repr__(self) -> str:
        return f"Cursor(low={self._low}, above={list(self._above)})"

    def copy(self) -> Cursor:
        """Return an independent copy."""
        other = Cursor(self._low, self.visible)
        other._above = self._above.copy()
        return other

    @property
    def low(self) -> int:
        """The number, in firing order, of the first event that the group has not finished."""
        return self._low

    def above(self) -> RunSet:
        """Return a copy of the ranges of finished events that follow the first unfinished one."""
        return self._above.copy()

    def step_over(self, visible: Visible) -> None:
        """Treat all positions that are not `visible` as settled from now on."""
        self.visible = visible
        above, self._above = self._above, RunSet()
        for span in visible.spans(above):
            self.settle(*span)

    def settle(self, start: int, stop: int) -> list[Run]:
        """Mark the events numbered `[start, stop)` as needing no more deliveries.

        Returns the ranges that were not marked before.
        """
        assert 0 <= start < stop <= POSITION_MAX
        if stop <= self._low:
            return []
        if self._low < self.visible.end:
            self._low = self.visible.first(self._low)
            start, stop = self.visible.span(max(start, self._low), stop)
            if start >= stop:
                return []
        if start == self._low and not self._above.count:
            self._low = stop
            return [(start, stop)]
        settled = self._above.add(max(start, self._low), stop)
        lowest = self._above.first()
        if lowest is not None and lowest[0] == self._low:
            self._above.remove(*lowest)
            self._low = lowest[1]
        return settled

    def reopen(self, position: int) -> None:
        """Make a visible event unfinished again."""
        stop = self.visible.first(position + 1)
        if position >= self._low:
            self._above.remove(position, stop)
            return
        if stop < (low := self.visible.first(self._low)):
            self._above.add(stop, low)
        self._low = position

    def is_settled(self, position: int) -> bool:
        """Return whether the event numbered `position` needs no more deliveries."""
        return position < self._low or position in self._above or position not in self.visible

    def unsettled(self, start: int, stop: int) -> list[Run]:
        """Return the unfinished events among those numbered `[start, stop)`, as ranges."""
        spans = self.unsettled_spans(start, stop)
        return self.visible.exact(spans) if start < self.visible.end else spans

    def unsettled_spans(self, start: int, stop: int) -> list[Run]:
        """Like `unsettled`, but return spans."""
        return self._above.gaps(*self.visible.span(max(start, self._low), stop))

    def next_unsettled(self, start: int) -> int:
        """Return the number of the first unfinished event at or after `start`."""
        gap = self._above.next_gap(self.visible.first(max(start, self._low)), POSITION_MAX)
        return POSITION_MAX if gap is None else gap[0]

    def lag(self, end: int) -> int:
        """Count how many of the partition's first `end` fired events the group has not finished."""
        highest = self._above.last()
        if self._low >= self.visible.end and (highest is None or highest[1] <= end):
            return max(0, end - self._low - len(self._above))
        return self.visible.total(self._above.gaps(self._low, end))

    def to_bytes(self) -> bytes:
        """Encode the cursor in the format given in the module docstring."""
        numbers = np.diff(self._above.edges(), prepend=(0, self._low)).tolist()
        return bytes([VERSION]) + varint.encode(numbers)

    @classmethod
    def from_bytes(cls, data: bytes) -> Cursor:
        """Decode a cursor. Raises CorruptStateError for invalid bytes or another version."""
        if data[:1] != bytes([VERSION]):
            raise CorruptStateError(
                f"cannot read a consumer group's stored cursor: expected format "
                f"version {VERSION}, but the data begins with {data[:4]!r}"
            )
        numbers = list(varint.decode(data[1:]))
        if len(numbers) % 2 == 0 or 0 in numbers[1:] or sum(numbers) > POSITION_MAX:
            raise CorruptStateError(
                "a consumer group's stored cursor is corrupt: it lists invalid ranges of events"
            )
        reached = numbers[0]
        cursor = cls(reached)
        for skipped, length in zip(numbers[1::2], numbers[2::2], strict=True):
            reached += skipped + length
            cursor._above.add(reached - length, reached)
        return cursor
