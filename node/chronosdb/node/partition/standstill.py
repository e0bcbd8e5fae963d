"""Brings a partition to a standstill, so that a split can copy its log (guarantee I33).

The partition delivers nothing more, logs which events are running, and then stops writing, which is
called *sealing* it. The running events become loans (`views/loans.py`). Only leases that the next
leader could not resume must end first.
"""

from collections.abc import Callable, Iterator
from itertools import starmap
from typing import NamedTuple, final

from chronosdb.node.partition.delivering.dispatcher import Dispatcher
from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.stored.records import LoanChange, RetryRow, pack_runs
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.proposals import WriteProposal, ignore
from chronosdb.sched import RunSet
from chronosdb.wire.errors import ChronosError


class LogEnd(NamedTuple):
    """Where a sealed log ends."""

    lsn: int
    offset: int
    position: int


@final
class Standstill:
    """One attempt to stop a partition. Creating it holds the deliveries, and `end` undoes all."""

    def __init__(
        self,
        state: PartitionState,
        committer: Committer,
        deliveries: Dispatcher,
        unknown_leases: Callable[[], str],
        *,
        may_lend: bool,
    ) -> None:
        self._may_lend = may_lend
        self._state = state
        self._committer = committer
        self._deliveries = deliveries
        self._unknown_leases = unknown_leases
        #: The last effects that are queued now. Running jobs may add more until the sealing.
        self._backlog = {target: queue[-1][0] for target, queue in state.outbox.queues.items()}
        #: None until the partition is sealed.
        self.log_end: LogEnd | None = None
        self._is_sealing = False
        self._has_ended = False
        deliveries.holds.is_splitting = True
        self.empty_buffers()

    def empty_buffers(self) -> None:
        """Ask the consumers to return the events that no handler has started."""
        for group in self._groups():
            group.empty_buffers()

    def obstacle(self, *, is_sealing: bool) -> str:
        """Say what keeps the split from entering or, if `is_sealing`, ending that phase."""
        for group in self._groups():
            if self._loans(group) is None:
                return f"group {group.name!r} has {group.queue.leased:,} running events"
            if group.queue.dead_letters:
                return f"group {group.name!r} has dead letters that are not stored yet"
        outbox = self._state.outbox
        if outbox.queues if is_sealing else any(starmap(outbox.has, self._backlog.items())):
            return "its transactions have effects that are not relayed yet"
        return self._unknown_leases()

    def seal(self) -> None:
        """Stop writing once the queued writes are committed, unless there is an obstacle then."""
        if self._is_sealing or self.log_end is not None:
            return
        self._deliveries.hand_over()
        for group in self._groups():
            if running := self._loans(group):
                self._log_running(group, running)
        barrier = WriteProposal(lambda _staging: None, self._reached, nbytes=0, exclusive=True)
        self._committer.submit(barrier)
        self._is_sealing = True

    def end(self) -> None:
        """Let the partition write and deliver again."""
        self._has_ended = True
        self._committer.seal(False)
        self._deliveries.holds.is_splitting = False
        self._deliveries.wake()

    def _groups(self) -> Iterator[Group]:
        names = (name for name in self._state.groups if self._deliveries.queue(name) is not None)
        return map(self._deliveries.group, names)

    def _loans(self, group: Group) -> RunSet | None:
        """Return a group's running events, or None if they must end before the split."""
        if group.queue.leased and not self._may_lend:
            return None
        return group.grace.resumable()

    def _log_running(self, group: Group, running: RunSet) -> None:
        """Log a group's running events, and any attempt numbers that releases have raised."""
        now_ms = group.host.clock.now_ms()
        logged = group.saved.retries
        rows = [
            RetryRow(position, lease.attempt, now_ms, lease.failures)
            for run in running
            for start, stop, lease in group.queue.leases(*run)
            for position in range(start, stop)
            if lease.attempt > (logged[position].attempt if position in logged else 1)
        ]
        group.log_retries(rows, ignore)
        change = LoanChange(group.name, [], group.host.partition, pack_runs(running))
        self._committer.submit(proposals.loans(group.saved, change, ignore))

    def _is_logged(self, group: Group) -> bool:
        """Tell whether the log names all of a group's running events."""
        return not any(group.saved.lent.gaps(*run) for run in self._loans(group) or ())

    def _reached(self, error: ChronosError | None) -> None:
        self._is_sealing = False
        if error is not None or self._has_ended or self.obstacle(is_sealing=True):
            return
        if all(map(self._is_logged, self._groups())):
            committer = self._committer
            committer.seal(True)
            self.log_end = LogEnd(
                self._state.applied_lsn, committer.end_offset, committer.end_position
            )
