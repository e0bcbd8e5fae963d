"""The index files of one log: which exist, which holds an event, and which to build next.

The index is derived from the log. If a file is missing or wrong, readers use the log and the
indexer rebuilds the file. Only the event loop changes the tuple of files, and it replaces the whole
tuple, so that threads can read it without a lock.
"""

import logging
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.index.index_file import Header, IndexFile, UnusableIndex
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.sched import PendingSet
from chronosdb.wal import Log, OutOfRange, SegmentInfo, layout

logger = logging.getLogger(__name__)

#: A file covers about this much of the log at most. Its builder holds that in memory.
_FILE_BYTES: Final = 16 * 1024 * 1024
FILE_EVENTS: Final = 65_536
#: The end of the log is not indexed while it is shorter than `file_bytes` / `_TAIL_FRACTION`.
_TAIL_FRACTION: Final = 16
#: Up to this many events are located one by one.
_FEW: Final = 32


class Plan(NamedTuple):
    """The LSN range, within one log segment, that a new index file should cover."""

    start_lsn: int
    #: The records before this have smaller files already, which the new one replaces.
    new_lsn: int
    #: The file ends with the record that reaches `full_lsn`, or at `stop_lsn`.
    full_lsn: int
    stop_lsn: int


class EventIndex:
    """The set of event index files of one partition replica."""

    def __init__(self, log: Log, hidden: Callable[[], PendingSet] = PendingSet) -> None:
        self.log = log
        #: Returns the offsets that a split has hidden, which new files leave out.
        self.hidden = hidden
        self.file_bytes = min(_FILE_BYTES, log.options.segment_bytes)
        #: Invariant: in log order, disjoint, and only of records that are committed.
        self.files: tuple[IndexFile, ...] = ()
        #: The end of the last committed record that may hold events.
        self.events_lsn = 0
        #: Whether a reader had to use the log for lack of a file. Any thread sets it.
        self.missed = False
        #: Called on the event loop when there may be work for the indexer.
        self.on_change: Callable[[], None] = lambda: None
        self._rejected: set[IndexFile] = set()

    @property
    def nbytes(self) -> int:
        """The total size of this replica's index files, in bytes."""
        return sum(file.nbytes for file in self.files)

    @property
    def unindexed_bytes(self) -> int:
        """The number of log bytes, up to the last event, that no index file covers yet."""
        covered = sum(file.header.stop_lsn - file.header.start_lsn for file in self.usable())
        return max(0, self.events_lsn - self.log.start_lsn - covered)

    def load(self, committed_lsn: int) -> None:
        """Open the index files that match the committed log; delete the rest. Does blocking I/O."""
        log = self.log
        spans = filter(None, map(layout.event_index_span, log.disk.listdir(log.directory)))
        files: list[IndexFile] = []
        reached = log.start_lsn
        # A crash may have left a merged file beside the files that it replaces.
        for start, stop in sorted(spans, key=lambda span: (span[0], -span[1])):
            path = layout.event_index_path(log.directory, start, stop)
            if reached <= start < stop <= committed_lsn:
                with suppress(UnusableIndex, OutOfRange):
                    file = IndexFile(log, path)
                    if file.header[:2] == (start, stop):
                        files.append(file)
                        reached = stop
                        continue
            self.delete([path])
        self.files = tuple(files)
        self.events_lsn = committed_lsn

    def usable(self) -> list[IndexFile]:
        """Return index files that are not known to be bad and whose log segment still exists."""
        start_lsn = self.log.start_lsn
        rejected = self._rejected
        return [f for f in self.files if f.header.start_lsn >= start_lsn and f not in rejected]

    def file_with(self, offset: int) -> IndexFile | None:
        """Return the file that covers an event's PUBLISH record."""
        files = self.files
        i = bisect_right(files, offset, key=lambda file: file.header.stop_offset)
        return files[i] if i < len(files) and files[i].header.first_offset <= offset else None

    def locate(self, offsets: Int64s) -> Iterator[tuple[IndexFile | None, Int64s]]:
        """Group event offsets by the index file that covers them.

        Yield (file, array indices into `offsets`) pairs. The file is None for unindexed events.
        """
        for file, indices in self._covering(offsets):
            is_sparse = file is not None and file.header.is_sparse
            held = file.carried.filter(offsets[indices]) if file and is_sparse else None
            if held is None:
                yield file, indices
            else:  # An erasure also reads hidden events.
                parts = (file, indices[held]), (None, indices[~held])
                yield from (part for part in parts if len(part[1]))

    def _covering(self, offsets: Int64s) -> Iterator[tuple[IndexFile | None, Int64s]]:
        """Like `locate`, but include the hidden events that a file leaves out."""
        if len(offsets) <= _FEW and offsets.min() >= self.log.start_offset:
            yield from self._locate_few(offsets)
            return
        files = self.usable()
        stops = np.array([file.header.stop_offset for file in files], np.int64)
        firsts = np.array([*(file.header.first_offset for file in files), 0])
        numbers = stops.searchsorted(offsets, side="right")
        numbers[offsets < firsts[numbers]] = len(files)
        carried = np.flatnonzero(offsets < self.log.start_offset)
        for number, file in enumerate(files):
            if len(carried) and len(file.carried):
                numbers[_held(file, offsets, carried)] = number
        # A stable sort of narrow integers is a radix sort.
        order = numbers.astype(np.min_scalar_type(len(files))).argsort(kind="stable")
        ends = np.bincount(numbers).cumsum().tolist()
        for holder, (start, stop) in zip([*files, None], pairwise([0, *ends]), strict=False):
            if start < stop:
                yield holder, order[start:stop]

    def _locate_few(self, offsets: Int64s) -> Iterator[tuple[IndexFile | None, Int64s]]:
        """Like `_covering`, for a few events that were not carried. This does not visit every file."""
        groups: dict[IndexFile | None, list[int]] = {}
        for i, offset in enumerate(offsets.tolist()):
            file = self.file_with(offset)
            groups.setdefault(None if file in self._rejected else file, []).append(i)
        return ((file, np.array(indices)) for file, indices in groups.items())

    def reject(self, file: IndexFile, error: UnusableIndex) -> None:
        """Stop using a file, and have it built again. Any thread may call this."""
        if file in self.usable():
            logger.warning("index file %s is unusable and will be rebuilt: %s", file.path, error)
            self._rejected.add(file)
            self.missed = True

    def add(self, new: IndexFile) -> list[str]:
        """Start using a file; return the paths of the files that it replaces."""
        start, stop = new.header[:2]
        replaced = [file for file in self.files if start <= file.header.start_lsn < stop]
        kept = [file for file in self.files if file not in replaced]
        self.files = tuple(sorted([*kept, new], key=lambda file: file.header.start_lsn))
        return [file.path for file in replaced]

    def remove(self, files: Collection[IndexFile]) -> list[str]:
        """Stop using files; return their paths."""
        self.files = tuple(file for file in self.files if file not in files)
        self._rejected.difference_update(files)
        return [file.path for file in files]

    def remove_within(self, segment: SegmentInfo) -> list[str]:
        """Stop using the files of a segment that is about to be replaced; return their paths."""
        start, stop = segment.start.lsn, segment.end.lsn
        return self.remove([file for file in self.files if start <= file.header.start_lsn < stop])

    def remove_unusable(self) -> list[str]:
        """Remove the files that were rejected or whose segment is deleted; return their paths."""
        usable = set(self.usable())
        return self.remove([file for file in self.files if file not in usable])

    def delete(self, paths: Iterable[str]) -> None:
        """Delete unused index files. Does blocking I/O. Failures are left for the next startup."""
        for path in paths:
            with suppress(OSError):
                self.log.disk.unlink(path)

    def grow(self, events_lsn: int) -> None:
        """Note that the log now holds committed events up to `events_lsn`.

        Wake the indexer if enough of the log is unindexed.
        """
        self.events_lsn = events_lsn
        indexed_lsn = self.files[-1].header.stop_lsn if self.files else 0
        if events_lsn - indexed_lsn >= self.file_bytes // _TAIL_FRACTION:
            self.on_change()

    def plans(self, *, tail: bool) -> Iterator[Plan]:
        """Yield a build plan for each range of the log that has no index file.

        The newest records are normally skipped until there are enough to fill a file. Setting
        `tail` lowers that threshold.
        """
        least = self.file_bytes // _TAIL_FRACTION if tail else self.file_bytes
        headers = [file.header for file in self.files]
        i = 0
        for segment in self.log.segments():
            at = segment.start.lsn
            first = i
            while i < len(headers) and headers[i].start_lsn < segment.end.lsn:
                if at < headers[i].start_lsn:
                    yield self._plan([], at, headers[i].start_lsn)
                    first = i
                at = max(at, headers[i].stop_lsn)
                i += 1
            stop = min(segment.end.lsn, self.events_lsn)
            if stop - at >= (1 if stop < self.events_lsn else least):
                yield self._plan(headers[first:i], at, stop)

    def _plan(self, before: list[Header], new_lsn: int, stop_lsn: int) -> Plan:
        """Plan an index file for a range of the log.

        Small index files just before that range are merged in, to limit the number of files.
        """
        start_lsn = new_lsn
        events = 0
        for header in reversed(before):
            events += header.events
            is_small = header.stop_lsn - header.start_lsn <= 2 * (stop_lsn - start_lsn)
            fits = stop_lsn - header.start_lsn <= self.file_bytes and 2 * events <= FILE_EVENTS
            if not (is_small and fits):
                break
            start_lsn = header.start_lsn
        return Plan(start_lsn, new_lsn, start_lsn + self.file_bytes, stop_lsn)


def _held(file: IndexFile, offsets: Int64s, indices: Int64s) -> Int64s:
    """Return those of `indices` whose events this index file holds as carried events.

    A carried event was copied forward in the log so that its old segment could be deleted. Each
    index refers to an element of `offsets`.
    """
    wanted = offsets[indices]
    near = indices[(wanted >= (file.carried.min() or 0)) & (wanted <= (file.carried.max() or 0))]
    mask = file.carried.filter(offsets[near])
    return near if mask is None else near[mask]
