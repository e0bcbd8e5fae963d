"""Tracks the point in the log before which message ids and stored results have expired.

The dedup index drops ids by offset. Results have no such order, so the checkpoint thread reads the
expired ones from the log. Each checkpoint covers a limited stretch. This keeps checkpoints short,
which matters because new ids pile up in memory while a checkpoint runs.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.views.stored_results import StoredResults
from chronosdb.wal import Log

#: One checkpoint expires at most this many events more than were added since the last one.
_BACKLOG: Final = 1 << 18


class Place(NamedTuple):
    """A boundary between two log records."""

    lsn: int
    #: The offset of the next event.
    offset: int


class DedupExpiry:
    """Advances the expiry point of one partition at each checkpoint."""

    def __init__(self, log: Log, results: StoredResults) -> None:
        self._log = log
        self._results = results
        self.begin_at(Place(0, 0))

    def begin_at(self, place: Place) -> None:
        """Resume id expiry at the given record boundary, or at the log's start if that is later."""
        start = self._log.segments()[0].start
        #: Invariant: never decreases.
        self.reached = max(place, Place(start.lsn, start.offset))
        #: The log's end offset at the last checkpoint.
        self._seen = self._log.next_offset

    def begin_checkpoint(self, window: Place) -> Iterator[bytes]:
        """Advance `reached`, and return the ids of the results that it passed. They are read lazily.

        `window` is the point in the log where the dedup window begins.
        """
        # A lengthened window can start before ids that have already expired.
        start, self.reached = self.reached, max(self.reached, self._within_reach(window))
        return self._result_ids(start.lsn, self.reached.lsn) if self._results.is_used else iter(())

    def _within_reach(self, window: Place) -> Place:
        """Return the point in the log up to which this checkpoint deletes expired message ids.

        This is the start of the dedup window, or an earlier point if there are too many ids.
        """
        first = max(self.reached.offset, self._log.segments()[0].start.offset)
        last = first + _BACKLOG + self._log.next_offset - self._seen
        self._seen = self._log.next_offset
        if window.offset <= last:
            return window
        record = self._log.at_offset(last)
        return Place(record.next_lsn, record.offset + record.offsets)

    def _result_ids(self, start_lsn: int, stop_lsn: int) -> Iterator[bytes]:
        first_lsn = self._log.start_lsn
        passed = self._log.scan(max(start_lsn, first_lsn), max(stop_lsn, first_lsn))
        for record in records.flatten(passed):
            if record.kind == Kind.RESULT:
                stored = records.read_result(record)
                if self._results.saved(stored.result_id) == stored.result:
                    yield stored.result_id
