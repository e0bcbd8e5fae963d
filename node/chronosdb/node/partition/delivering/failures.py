"""Writes FAILURE records, which tell an operator why deliveries failed. Delivery never reads them."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.partition.delivering.reasons import Reason
from chronosdb.node.partition.stored.records import FailureNote, pack_runs
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.proposals import AllOutcomes, Outcome
from chronosdb.sched import Failure, RunSet
from chronosdb.wire.errors import ChronosError, NotLeader, Overloaded
from chronosdb.wire.messages import ErrorTrace, WorkerInfo

_RUNS_PER_RECORD: Final = 4096


class Cause(NamedTuple):
    """Why leases end without an ack."""

    reason: Reason
    #: What a story or a dead letter says about a failure.
    text: str = ""
    error: ErrorTrace | None = None
    counts: bool = True
    #: The member that held the events, if they all had the same one.
    member: Member | None = None
    #: The process that had them, if its member belongs to another partition.
    worker: WorkerInfo | None = None


TIMED_OUT: Final = Cause(Reason.TIMED_OUT, "ack timeout")
#: The text of an event that kept crashing its consumers.
CRASH_TEXT: Final = "the consumer crashed or lost its connection while handling only this event"


class FailureWriter:
    """Records the causes of one partition's failed deliveries."""

    def __init__(self, partition: int, committer: Committer) -> None:
        self._partition = partition
        self._committer = committer
        #: The groups and positions of the records that are not committed yet.
        self._writing: dict[int, tuple[str, RunSet]] = {}

    def is_writing(self, group: str, position: int) -> bool:
        """Tell whether the record of an event's last failure is still on its way to the log."""
        writing = self._writing.values()
        return any(name == group and position in positions for name, positions in writing)

    def write(
        self,
        group: str,
        saved: GroupState,
        failures: Sequence[Failure],
        cause: Cause,
        members: Mapping[int, Member],
        *,
        outcome: Outcome,
    ) -> None:
        """Queue FAILURE records for some failed deliveries, one for each worker and attempt number.

        The records are only informative, so they are dropped if the disk or the write queue is
        full. `outcome` is called in either case, without an error.
        """
        if not (failures and self._committer.has_space()):
            outcome(None)
            return
        by_id = {cause.member.id: cause.member} if cause.member else members
        alike = defaultdict[tuple[WorkerInfo | None, int], RunSet](RunSet)
        for failure in failures:
            member = by_id.get(failure.member)
            worker = None if member is None else member.holder(self._partition, failure.position)
            alike[worker or cause.worker, failure.attempt].add(
                failure.position, failure.position + 1
            )
        entry = group, RunSet(run for positions in alike.values() for run in positions)
        self._writing[id(entry)] = entry

        def written(_error: ChronosError | None) -> None:
            del self._writing[id(entry)]
            outcome(None)

        writes = AllOutcomes(written)
        for (worker, attempt), positions in alike.items():
            runs = list(positions)
            details = attempt, cause.text, cause.counts, cause.error, worker
            for at in range(0, len(runs), _RUNS_PER_RECORD):
                note = FailureNote(group, pack_runs(runs[at : at + _RUNS_PER_RECORD]), *details)
                self.submit(saved, note, writes.add())
        writes.seal()

    def submit(self, saved: GroupState, note: FailureNote, outcome: Outcome) -> None:
        """Queue one FAILURE record. `outcome` also gets the error if that is not possible."""
        try:
            self._committer.submit(proposals.failure(saved, note, outcome))
        except (Overloaded, NotLeader) as error:
            outcome(error)
