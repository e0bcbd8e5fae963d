"""A compact table of scheduled retries, with one 20-byte row per event.

Rows are sorted by position: the sequence number that an event gets when it fires. They are stored
in immutable pages of a few kilobytes. Copying the table is cheap, because the copy shares the
pages.
"""

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

RETRY_ROW: Final = np.dtype(
    [("position", "<i8"), ("attempt", "<u2"), ("due_ms", "<i8"), ("failures", "<u2")]
)
#: An array of RETRY_ROW.
RetryRows: TypeAlias = NDArray[np.void]

_ROW: Final = struct.Struct("<qHqH")
_PAGE_ROWS: Final = 512
#: The pages that one call of `pop_due` searches: some milliseconds of work.
_DUE_PAGES: Final = 128


@dataclass(frozen=True, slots=True)
class Retry:
    """The attempt number and the earliest time of a failed delivery's next attempt."""

    attempt: int
    due_ms: int
    #: How many attempts failed so far; the others ended because their member left.
    failures: int = 0


class RetryTable(Mapping[int, Retry]):
    """A sorted map from an event's sequence number to its retry, also searchable by due time."""

    __slots__ = ("_earliest", "_firsts", "_pages", "nbytes")

    def __init__(self, retries: Mapping[int, Retry] | None = None) -> None:
        """Start empty, or as a copy of `retries`."""
        #: Invariant: none is empty; positions ascend within and across them.
        self._pages: list[bytes] = []
        #: The lowest position and the earliest due time of each page.
        self._firsts = array("q")
        self._earliest = array("q")
        self.nbytes = 0
        if isinstance(retries, RetryTable):
            self._share_pages(retries)
        elif retries:
            for position, retry in retries.items():
                self.put(position, position + 1, retry)

    def __len__(self) -> int:
        return self.nbytes // _ROW.size

    def __iter__(self) -> Iterator[int]:
        return (row[0] for page in self._pages for row in _ROW.iter_unpack(page))

    def __getitem__(self, position: int) -> Retry:
        if self._pages:
            index, at = self._locate(position)
            if at < len(self._pages[index]):
                found, *fields = _ROW.unpack_from(self._pages[index], at)
                if found == position:
                    return Retry(*fields)
        raise KeyError(position)

    def rows(self) -> RetryRows:
        """Return all retries as a read-only array, sorted by delivery position."""
        return _rows(b"".join(self._pages))

    def following(self, start: int, limit: int) -> RetryRows:
        """Return the first `limit` retries from the event numbered `start` on."""
        if not self._pages:
            return _rows(b"")
        index, at = self._locate(start)
        packed = bytearray(self._pages[index][at:])
        while len(packed) < limit * _ROW.size and (index := index + 1) < len(self._pages):
            packed += self._pages[index]
        return _rows(bytes(packed))[:limit]

    def has_below(self, end: int) -> bool:
        """Tell whether the table has a retry for any event with a sequence number below `end`."""
        return bool(self._pages) and self._firsts[0] < end

    def earliest_ms(self) -> int | None:
        """Return the earliest due time of any retry, or None if the table is empty."""
        return int(np.frombuffer(self._earliest, np.int64).min()) if self._pages else None

    def put(self, start: int, stop: int, retry: Retry) -> None:
        """Store the same retry for every event numbered in `[start, stop)`."""
        fields = retry.attempt, retry.due_ms, retry.failures
        if stop - start > 1 or not self._insert_in_page(start, *fields):
            rows = np.frombuffer(bytearray(_ROW.pack(0, *fields)) * (stop - start), RETRY_ROW)
            rows["position"] = np.arange(start, stop)
            self._replace_range(start, stop, rows.tobytes())

    def update(self, rows: RetryRows) -> None:
        """Add or replace many retries. If a delivery position is given twice, the last one wins."""
        if len(rows) == 1:  # a single nack
            position, *fields = _ROW.unpack(rows.tobytes())
            self.put(position, position + 1, Retry(*fields))
            return
        rows = _sorted_unique(rows)
        positions = rows["position"].copy()
        stop = len(rows)
        while stop:
            index = self._page_of(int(positions[stop - 1]))
            start = int(positions.searchsorted(self._firsts[index])) if index else 0
            merged = _rows(b"".join([*self._pages[index : index + 1], rows[start:stop].tobytes()]))
            self._replace_pages(index, index + 1, _sorted_unique(merged).tobytes())
            stop = start

    def drop(self, start: int, stop: int) -> None:
        """Remove the retries of the events numbered in `[start, stop)`."""
        if self.has_below(stop):
            self._replace_range(start, stop, b"")

    def pop_first(self, limit: int, end: int) -> list[tuple[int, Retry]]:
        """Remove and return up to `limit` retries, in the order in which the events fired.

        Only events with a sequence number below `end` are considered.
        """
        taken: list[tuple[int, Retry]] = []
        while len(taken) < limit and self.has_below(end):
            rows = _ROW.iter_unpack(self._pages[0][: (limit - len(taken)) * _ROW.size])
            taken += [(position, Retry(*fields)) for position, *fields in rows if position < end]
            self.drop(0, taken[-1][0] + 1)
        return taken

    def pop_due(self, now_ms: int) -> RetryRows:
        """Remove and return the retries that are due at `now_ms`.

        One call searches at most `_DUE_PAGES` pages, and leaves any further due retries for the
        next.
        """
        due = []
        # Last page first: replacing a page renumbers only those after it.
        indices = np.flatnonzero(np.frombuffer(self._earliest, np.int64) <= now_ms)
        for index in reversed(indices[:_DUE_PAGES].tolist()):
            rows = _rows(self._pages[index])
            is_due = rows["due_ms"] <= now_ms
            due.append(rows.compress(is_due).tobytes())
            self._replace_pages(index, index + 1, rows.compress(~is_due).tobytes())
        return _rows(b"".join(reversed(due)))

    def _share_pages(self, other: RetryTable) -> None:
        self._pages = other._pages[:]
        self.nbytes = other.nbytes
        self._firsts = other._firsts[:]
        self._earliest = other._earliest[:]

    def _page_of(self, position: int) -> int:
        return max(0, bisect_right(self._firsts, position) - 1)

    def _locate(self, position: int) -> tuple[int, int]:
        """Return the page index and byte offset where the retry of `position` is or would go."""
        index = self._page_of(position)
        page = self._pages[index]
        if position > _ROW.unpack_from(page, -_ROW.size)[0]:  # Failures mostly come in order.
            return index, len(page)
        offsets = range(0, len(page), _ROW.size)
        row = bisect_left(offsets, position, key=lambda at: _ROW.unpack_from(page, at)[0])
        return index, row * _ROW.size

    def _insert_in_page(self, position: int, attempt: int, due_ms: int, failures: int) -> bool:
        """Try to insert one new retry into an existing page; return False if that fails."""
        if not self.has_below(position):
            return False
        index, at = self._locate(position)
        page = self._pages[index]
        exists = at < len(page) and _ROW.unpack_from(page, at)[0] == position
        if exists or len(page) >= _PAGE_ROWS * _ROW.size:
            return False
        self._pages[index] = page[:at] + _ROW.pack(position, attempt, due_ms, failures) + page[at:]
        self._earliest[index] = min(self._earliest[index], due_ms)
        self.nbytes += _ROW.size
        return True

    def _replace_range(self, start: int, stop: int, packed: bytes) -> None:
        """Replace the rows for the positions in `[start, stop)` with the rows in `packed`."""
        if not self._pages:
            self._replace_pages(0, 0, packed)
            return
        (first, left) = self._locate(start)
        (last, right) = self._locate(stop)
        if packed or (first, left) != (last, right):
            packed = self._pages[first][:left] + packed + self._pages[last][right:]
            self._replace_pages(first, last + 1, packed)

    def _replace_pages(self, start: int, stop: int, packed: bytes) -> None:
        """Replace a slice of the table's pages (blocks of rows) with the rows in `packed`.

        Too many rows are split over several pages. Too few are merged with the next page.
        """
        if 0 < len(packed) < _PAGE_ROWS // 4 * _ROW.size and stop < len(self._pages):
            packed += self._pages[stop]
            stop += 1
        count = len(packed) // _ROW.size
        size = (count // (count // _PAGE_ROWS + 1) + 1) * _ROW.size
        pages = [packed[at : at + size] for at in range(0, len(packed), size)]
        self.nbytes += len(packed) - sum(map(len, self._pages[start:stop]))
        self._pages[start:stop] = pages
        self._firsts[start:stop] = array("q", [_ROW.unpack_from(page)[0] for page in pages])
        self._earliest[start:stop] = array("q", [_rows(page)["due_ms"].min() for page in pages])


def _rows(packed: bytes) -> RetryRows:
    return np.frombuffer(packed, RETRY_ROW)


def _sorted_unique(rows: RetryRows) -> RetryRows:
    """Sort rows by position. Of several rows with one position, keep the last."""
    positions = rows["position"]
    if (positions[1:] > positions[:-1]).all():
        return rows
    _, from_end = np.unique(positions[::-1], return_index=True)
    return rows.take(len(rows) - 1 - from_end)
