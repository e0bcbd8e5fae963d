"""The committer's phases, and the bookkeeping that answers each proposal exactly once.

An unanswered proposal is in one of three places: the queue, the write group under way (`Cycle`),
or, if it is committed but asks for all replicas, the committer's `_deferred`.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from typing import Final, final

from chronosdb.node.partition.writing.effect_room import LEAVES_ALL
from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.node.runtime.disk.loop_reads import KeptReads
from chronosdb.wire.errors import ChronosError


class Phase(StrEnum):
    """What a committer is doing. The value completes "it is", for the cluster's status."""

    CLOSED = "not running"
    IDLE = "idle"
    #: In a turn of the commit loop, or waiting for the next one to decide the same group again.
    DECIDING = "waiting to decide a write"
    READING = "reading from disk for a write"
    #: Until the group's records are durable on this node.
    STORING = "writing to disk"
    #: Until a quorum has them. The group is then applied and answered.
    REPLICATING = "waiting for its replicas"
    DROPPING = "deleting old segments"


# On hot paths, a global is cheaper to look up than an attribute of the enum.
CLOSED, IDLE, DECIDING, READING, STORING, REPLICATING, DROPPING = Phase

#: The phases that may follow each one. A failure of the disk closes the committer in any phase.
TRANSITIONS: Final[Mapping[Phase, frozenset[Phase]]] = {
    CLOSED: frozenset({IDLE}),
    IDLE: frozenset({DECIDING, DROPPING}),
    # IDLE: the group writes nothing.
    DECIDING: frozenset({READING, STORING, IDLE}),
    READING: frozenset({DECIDING}),
    # The log refused the group. DECIDING: a part of it tries again. IDLE: no part does for now.
    STORING: frozenset({REPLICATING, DECIDING, IDLE}),
    REPLICATING: frozenset({IDLE}),
    DROPPING: frozenset({IDLE}),
}
#: In these phases nothing is under way, and a turn of the commit loop may begin the next step.
AT_REST: Final = frozenset({IDLE, DECIDING})


@final
class Cycle:
    """A committer's phase, with the write group that is under way."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.phase = CLOSED
        #: The group's unanswered proposals. Invariant: there are none while the phase is IDLE.
        self.proposals: list[Proposal] = []
        #: While REPLICATING: whether some of those have `acks=leader`.
        self.has_early = False
        #: What was read to decide the group, and how often it has waited for a read.
        self.reads = KeptReads()
        self.waits = 0
        #: The share of the disk's reserve that the group's sheddable proposals must leave.
        self.reserve_left = LEAVES_ALL
        #: When the phase last left IDLE: on the wall clock, and on the monotonic one.
        self.began_ms = 0
        self.began_s = 0.0

    def begin(self, phase: Phase, proposals: list[Proposal], now_ms: int) -> None:
        """Leave IDLE, and take over `proposals`."""
        assert self.phase is IDLE and phase in TRANSITIONS[IDLE] and not self.proposals  # noqa: PT018
        self.phase = phase
        self.proposals = proposals
        self.waits = 0
        self.reserve_left = LEAVES_ALL
        self.began_ms = now_ms
        self.began_s = self._now_s()

    def enter(self, phase: Phase) -> None:
        """Go on to the next phase."""
        assert phase in TRANSITIONS[self.phase], (self.phase, phase)
        self.phase = phase
        assert phase is not IDLE or not self.proposals

    def take(self, start: int = 0) -> list[Proposal]:
        """Remove the proposals from index `start` on. The caller must answer or queue them."""
        taken = self.proposals[start:]
        del self.proposals[start:]
        return taken


@final
class Answers:
    """Answers proposals, and checks that each gets exactly one answer."""

    def __init__(self) -> None:
        #: The identities of the proposals that were submitted and not answered.
        self.owed: set[int] = set()

    def commit(self, proposals: Sequence[Proposal]) -> None:
        """Report success."""
        for proposal in proposals:
            self.owed.remove(id(proposal))
            proposal.committed()

    def refuse(self, proposals: Sequence[Proposal], error: ChronosError) -> None:
        """Report `error`. Each receiver gets its own instance to raise."""
        for proposal in proposals:
            self.owed.remove(id(proposal))
            proposal.refused(error if len(proposals) == 1 else copy_error(error))


def copy_error(error: ChronosError) -> ChronosError:
    """Copy an error, so that each receiver raises its own instance."""
    return type(error)(error.message, details=error.details)
