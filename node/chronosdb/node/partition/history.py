"""Read access to a partition's committed log records, for clients that replay past events."""

from collections.abc import Callable
from dataclasses import dataclass, field

from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.reader import first_since
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.wal import Log, Record


@dataclass(frozen=True, slots=True)
class FixedEnd:
    """The end of a follower's committed records at one moment. It never advances."""

    end_offset: int
    end_position: int
    listeners: list[Callable[[], None]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class History:
    """Read access to a partition's committed records."""

    log: Log
    events: Fetcher
    committer: Committer | FixedEnd
    state: PartitionState

    @property
    def end_offset(self) -> int:
        """The offset after the last committed event."""
        return self.committer.end_offset

    @property
    def end_position(self) -> int:
        """The sequence number, in delivery order, that follows the last deliverable event."""
        return self.committer.end_position

    @property
    def end_lsn(self) -> int:
        """The LSN after the last committed record."""
        return self.state.applied_lsn

    def oldest(self) -> Record:
        """Return the oldest record that is still in the log."""
        return self.log.read(self.log.start_lsn)

    def since(self, ms: int) -> Record | None:
        """Return the first record written at `ms` or later."""
        return first_since(self.log, ms)

    def cancelled(self, offsets: Int64s) -> Int64s:
        """Return the cancelled offsets among `offsets`."""
        mask = self.state.timers.cancelled.filter(offsets)
        return offsets if mask is None else offsets[mask]

    def follow(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call `listener` after every commit, until the returned function is called."""
        listeners = self.committer.listeners
        listeners.append(listener)
        return lambda: listeners.remove(listener)
