"""Counts and reports one partition's started jobs that will run again (guarantee I41)."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.partition.delivering.reasons import Reason
from chronosdb.node.partition.delivering.repeat_log import RepeatLog, Subject, described
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.views.roster import PLAIN, PULLERS
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.sched import Stage
from chronosdb.sched.lease import Piece
from chronosdb.sched.runs import NO_RUNS
from chronosdb.wire.member_tags import tag_of
from chronosdb.wire.messages import WorkerInfo


class Repeats:
    """The reports of one leader. `may_send` is false while another node may lead.

    A report waits during that time, because the member may have taken its leases to that node.
    """

    __slots__ = ("_counters", "_events", "_identity", "_log", "_may_send", "_waiting")

    def __init__(
        self,
        identity: PartitionId,
        events: Fetcher,
        counters: Counters,
        log: RepeatLog,
        may_send: Callable[[], bool],
    ) -> None:
        self._identity = identity
        self._events = events
        self._counters = counters
        self._log = log
        self._may_send = may_send
        #: None once closed. No lease begins while reports wait, which limits their number.
        self._waiting: list[Callable[[], None]] | None = []

    def of_member(self, group: str, reason: Reason, member: Member, ended: Sequence[Piece]) -> None:
        """Report a member's ended leases, except for events that are known not to have started."""
        for worker, (start, stop, _) in started(member, self._identity.partition, reason, ended):
            self.of_worker(group, reason, worker, [(start, stop)])

    def of_worker(
        self, group: str, reason: Reason, worker: WorkerInfo | None, runs: Iterable[Run]
    ) -> None:
        """Report the jobs of a process, which may be unknown."""
        subject = Subject(self._identity.topic, group, reason, worker)
        for run in runs:
            self._submit(partial(self._count_jobs, subject, run))

    def missing(self, group: str, entries: Iterable[int], connected: Iterable[Member]) -> None:
        """Report the roster entries whose members have not told this leader of their leases."""
        names = {
            PULLERS: "(HTTP clients and webhooks)",
            PLAIN: "(clients that are not cooperative)",
        }
        for member in connected:
            if member.entry not in names and (worker := member.holder(self._identity.partition, 0)):
                names[member.entry] = f"{tag_of(member.entry)} ({described(worker)})"
        members = [names.get(entry) or tag_of(entry) for entry in entries]
        self._submit(partial(self._count_members, group, members))

    def flush(self) -> None:
        """Make the reports that have waited, if this node still leads."""
        if self._waiting and self._may_send():
            for report in self._waiting:
                report()
            self._waiting.clear()

    def close(self) -> None:
        """Report nothing more. The next leader finds out which members are missing."""
        self._waiting = None

    def _submit(self, report: Callable[[], None]) -> None:
        if self._waiting is not None:
            self._waiting.append(report)
            self.flush()

    def _count_jobs(self, subject: Subject, run: Run) -> None:
        self._counters.repeated[subject.reason] += run[1] - run[0]
        self._log.add_jobs(subject, self._identity.partition, self._events, run)

    def _count_members(self, group: str, members: Sequence[str]) -> None:
        self._counters.missing_members += len(members)
        self._log.add_missing(self._identity.topic, group, members)


def started(
    member: Member, partition: int, reason: Reason, ended: Iterable[Piece]
) -> Iterator[tuple[WorkerInfo | None, Piece]]:
    """Yield the parts of a member's ended leases that may have started, each with its process."""
    # A member that names an event has started it. After a failure of the network, the last
    # announcements may be missing.
    is_informed = reason in {Reason.WORKER_LOST, Reason.EVICTED, Reason.RESET, Reason.TIMED_OUT}
    is_informed &= not (member.has_lost_relay or member.has_unread_input)
    unstarted = member.unannounced(partition) if is_informed else NO_RUNS
    for start, stop, lease in ended:
        runs = unstarted.gaps(start, stop) if lease.stage is Stage.BUFFERED else [(start, stop)]
        yield from member.by_holder(partition, ((*run, lease) for run in runs))
