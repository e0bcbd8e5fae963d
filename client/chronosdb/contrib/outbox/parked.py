"""An index of parked rows by message id, which the table lacks. It takes 16 bytes for each row."""

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable
from typing import Final

_BUCKETS: Final = 4096
_LATEST: Final = 32


class ParkedIndex:
    """The rows that a relay has seen parked. Some may since have been retried or deleted."""

    def __init__(self) -> None:
        #: Two columns, sorted together: the hashes of the message ids, and the ids of their rows.
        self._buckets: dict[int, tuple[array[int], array[int]]] = {}
        self.lowest_id: int | None = None
        #: The rows that were added last.
        self.latest: deque[int] = deque(maxlen=_LATEST)

    def add(self, row_id: int, message_id: str) -> None:
        """Add a row, unless the index has it."""
        code = hash(message_id)
        if (bucket := self._buckets.get(code % _BUCKETS)) is None:
            bucket = self._buckets[code % _BUCKETS] = array("q"), array("q")
        codes, ids = bucket
        end = bisect_right(codes, code)
        place = bisect_left(ids, row_id, bisect_left(codes, code, 0, end), end)
        if place == end or ids[place] != row_id:
            codes.insert(place, code)
            ids.insert(place, row_id)
            self.latest.append(row_id)
            self.lowest_id = min(row_id, self.lowest_id or row_id)

    def candidates(self, message_ids: Iterable[str]) -> list[int]:
        """Return the ids of the rows that may have one of the message ids, in order."""
        found: list[int] = []
        for code in set(map(hash, message_ids)):
            if bucket := self._buckets.get(code % _BUCKETS):
                codes, ids = bucket
                found += ids[bisect_left(codes, code) : bisect_right(codes, code)]
        return sorted(found)
