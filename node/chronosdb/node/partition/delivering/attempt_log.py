"""Records how a group's attempts have ended, for their stories. Delivery never reads this.

If the group keeps a history, each attempt gets a row in an ATTEMPTS record, which shares the commit of
its ack or its failure. A worker measures the times itself if it can. Otherwise those of its lease stand in, and a later report replaces them.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeAlias, final

from msgspec.structs import astuple

from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.members import PARENT, Member
from chronosdb.node.partition.stored.attempts import CODES, ENDINGS, NO_DURATION, Row, pack
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.writing.proposals import (
    AllOutcomes,
    AttemptsProposal,
    Outcome,
    ignore,
)
from chronosdb.sched import GroupQueue
from chronosdb.sched.lease import Piece
from chronosdb.wire.errors import NotLeader, Overloaded
from chronosdb.wire.messages import Report, Reported, Reporter, WorkerInfo
from chronosdb.wire.messages.reports import MAX_DURATION_MS, TIMING

#: Takes the kind of request, and a group's name and generation. Passes attempts to the partitions that
#: have their events.
PassReport: TypeAlias = Callable[
    [type[Report], str, int, Reporter, Sequence[Reported], Outcome], None
]
_Fields: TypeAlias = tuple[int, int, int, int, int, bool]

_SUCCEEDED: Final = CODES["succeeded"]
#: The rows that join a record at once.
_STEP_ROWS: Final = 256


@final
class AttemptLog:
    """The writer of one group. `pass_on` is None unless the partition has been split."""

    __slots__ = ("_generation", "_host", "_name", "_pass_on", "_proposal", "_queue", "_saved")

    def __init__(
        self,
        host: Host,
        name: str,
        saved: GroupState,
        queue: GroupQueue,
        *,
        generation: int,
        pass_on: PassReport | None,
    ) -> None:
        self._host = host
        self._name = name
        self._saved = saved
        self._queue = queue
        self._generation = generation
        self._pass_on = pass_on
        self._proposal: AttemptsProposal | None = None

    def acked(self, member: Member, held: Iterable[Piece], timings: bytes) -> None:
        """Add the attempts of a member's ack: those in `timings`, and any others that it `held`."""
        partition = self._host.partition
        end = self._host.committer.end_position
        rows: list[_Fields] = [
            (position, attempt, started_ms, min(duration_ms, MAX_DURATION_MS), _SUCCEEDED, True)
            for position, attempt, started_ms, duration_ms in TIMING.iter_unpack(timings)
            if 0 <= position < end and attempt
        ]
        self._add(member.holder(partition, 0), rows)
        timed = {row[0] for row in rows}
        for worker, piece in member.by_holder(partition, held):
            if not timed.issuperset(range(piece[0], piece[1])):
                leased = self._of_lease(piece, "succeeded")
                self._add(worker, [row for row in leased if row[0] not in timed])

    def ended(self, worker: WorkerInfo | None, piece: Piece, ending: str) -> None:
        """Add the attempts of a lease that has just ended."""
        self._add(worker, self._of_lease(piece, ending))

    def succeeded(self, worker: WorkerInfo, position: int, attempt: int) -> None:
        """Add an acked attempt whose lease and times are unknown."""
        self._add(worker, [(position, attempt, 0, NO_DURATION, _SUCCEEDED, False)])

    def report(self, worker: WorkerInfo, reported: Sequence[Reported], outcome: Outcome) -> None:
        """Add the attempts of a worker's report."""
        self._write(worker, list(map(_row, reported)), outcome)

    def pass_on(
        self, kind: type[Report], worker: Reporter, moved: Sequence[Reported], outcome: Outcome
    ) -> None:
        """Send attempts to the partitions that a split has moved their events to."""
        if self._pass_on is None:
            outcome(None)
        else:
            self._pass_on(kind, self._name, self._generation, worker, moved, outcome)

    def _of_lease(self, piece: Piece, ending: str) -> list[_Fields]:
        start, stop, lease = piece
        now = self._host.clock.instant()
        times = 0, NO_DURATION
        if ending == "started":
            times = now.wall_ms, NO_DURATION
        elif lease.member != PARENT:
            duration_ms = min(max(0, now.monotonic_ms - lease.leased_ms), MAX_DURATION_MS)
            times = now.wall_ms - duration_ms, duration_ms
        return [(at, lease.attempt, *times, CODES[ending], False) for at in range(start, stop)]

    def _add(self, worker: WorkerInfo | None, rows: list[_Fields]) -> None:
        """Write rows in the background, or pass them on if a split has moved their events."""
        visible = self._queue.visible
        if visible.end and (moved := [Row(*row) for row in rows if row[0] not in visible]):
            rows = [row for row in rows if row[0] in visible]
            if worker is not None:
                self.pass_on(
                    Report, Reporter(*astuple(worker)), list(map(_reported, moved)), ignore
                )
        if rows:
            self._write(worker, rows, ignore)

    def _write(self, worker: WorkerInfo | None, rows: Sequence[_Fields], outcome: Outcome) -> None:
        """Have rows join the next commit. A full disk gets none, because acks must free space."""
        committer = self._host.committer
        writes = AllOutcomes(outcome)
        try:
            for at in range(0, len(rows), _STEP_ROWS) if committer.has_space() else ():
                if (proposal := self._proposal) is None or not proposal.open:
                    proposal = AttemptsProposal(self._name, self._saved)
                    committer.submit(proposal, awaited=False)
                    self._proposal = proposal
                proposal.add(worker, pack(rows[at : at + _STEP_ROWS]), writes.add())
        except (Overloaded, NotLeader) as error:
            writes.seal(error)
        else:
            writes.seal()


def _row(one: Reported) -> Row:
    duration_ms = NO_DURATION if one.duration_ms is None else one.duration_ms
    return Row(
        one.position, one.attempt, one.started_ms, duration_ms, CODES[one.ended_as], one.is_exact
    )


def _reported(row: Row) -> Reported:
    times = row.started_ms, None if row.duration_ms == NO_DURATION else row.duration_ms
    return Reported(row.position, row.attempt, ENDINGS[row.ending], *times, is_exact=row.is_exact)
