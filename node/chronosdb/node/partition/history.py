"""What a replay may know of a partition: the committed part of its log."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.reader import first_since
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.wal import Log, Record


@dataclass(frozen=True, slots=True)
class History:
    """A partition's committed past."""

    log: Log
    events: Fetcher
    committer: Committer
    state: PartitionState

    @property
    def end_offset(self) -> int:
        """Offsets below this are committed."""
        return self.committer.end_offset

    @property
    def end_position(self) -> int:
        """Positions below this are committed."""
        return self.committer.end_position

    @property
    def end_lsn(self) -> int:
        """Records below this are committed."""
        return self.state.applied_lsn

    def oldest(self) -> Record:
        """The oldest record that is still stored: its offset and position are the first there are."""
        return self.log.read(self.log.start_lsn)

    def since(self, ms: int) -> Record | None:
        """The first record written at `ms` or later."""
        return first_since(self.log, ms)

    def cancelled(self, offsets: Int64s) -> Int64s:
        """Which of `offsets` are cancelled."""
        mask = self.state.timers.cancelled.filter(offsets)
        return offsets if mask is None else offsets[mask]

    def follow(self, woken: Callable[[], None]) -> Callable[[], None]:
        """Call `woken` whenever more is committed, until the returned function is called."""
        listeners = self.committer.listeners
        listeners.append(woken)
        return lambda: listeners.remove(woken)
