"""Election rules (pure): which partitions need a leader, when to wait, and which replica wins.

A cluster that starts: nodes that are about to be there are waited for a little (pure).

Whoever has opened its copies first could lead everything. It would have to hand most of it back right after,
and each handover costs as much as an election, and a copy opened anew.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

from chronosdb.node.controller.failure_detector import FailureDetector, LeaderEligibility
from chronosdb.node.replication.messages import Trust
from chronosdb.node.replication.quorum import quorum
from chronosdb.raft import NO_LEADER, ClusterView, PartitionChange, TopicInfo

#: (topic id, partition).
Key: TypeAlias = tuple[int, int]

#: A cluster starts as long as all that are there have come within this time.
_STARTS_S: Final = 30.0
#: Nobody is waited for longer after whoever came last.
_PATIENCE_S: Final = 5.0


class ReplicaPosition(NamedTuple):
    """How far a replica's log goes, as of when it promised to take nothing more of an old epoch."""

    #: Of the leader whose records end the log.
    last_epoch: int
    #: As far as it is synced.
    end_lsn: int
    trust: Trust = Trust.WITNESS


def winner(
    isr: Sequence[str], positions: Mapping[str, ReplicaPosition], fit: Sequence[str]
) -> str | None:
    """Of `fit`, the preferred first, who may lead and has most; None if that cannot be said yet.

    Whatever was committed is with a quorum of the ISR. At least `surely` of those who answered are
    of that quorum, so the one that comes `surely`-th by its log has all of it, and so has everyone
    who is no worse.

    That holds for witnesses only (I18). If they are too few although the whole ISR has responded, as
    after a restore of every node, there is nobody left to wait for: unverified replicas then count,
    and only the best log may win.
    """
    answered = _logs(isr, positions, Trust.WITNESS)
    surely = quorum(len(isr)) - (len(isr) - len(answered))
    if surely < 1 and all(node in positions for node in isr):
        answered = _logs(isr, positions, Trust.UNVERIFIED)
        surely = min(1, quorum(len(isr)) - (len(isr) - len(answered)))
    if surely < 1:
        return None
    least = sorted(answered.values(), reverse=True)[surely - 1]
    able = [node for node in fit if node in answered and answered[node] >= least]
    # `max` takes the first of equals.
    return max(able, key=answered.__getitem__, default=None)


def _logs(
    isr: Sequence[str], positions: Mapping[str, ReplicaPosition], worst: Trust
) -> dict[str, tuple[int, int]]:
    return {
        node: (one.last_epoch, one.end_lsn)
        for node, one in positions.items()
        if node in isr and one.trust <= worst
    }


@dataclass(frozen=True, slots=True)
class PartitionLeadership:
    """One partition's leadership, as the metadata has it."""

    topic: str
    topic_id: int
    partition: int
    version: int
    leader: str
    epoch: int
    replicas: tuple[str, ...]
    isr: tuple[str, ...]
    #: Who should have it if that is possible; empty: the first of the replicas.
    wanted: str = ""

    @property
    def key(self) -> Key:
        """Which partition."""
        return self.topic_id, self.partition

    @property
    def next_epoch(self) -> int:
        """Of whoever is elected: below it nothing may be taken any more."""
        return self.epoch + 1


def leadership_of(topic: TopicInfo, p: int, wanted: str = "") -> PartitionLeadership:
    """The seat of a topic's partition."""
    return PartitionLeadership(
        topic.name,
        topic.id,
        p,
        topic.versions[p],
        topic.leaders[p],
        topic.epochs[p],
        topic.replicas[p],
        topic.isrs[p],
        wanted,
    )


def needed_elections(
    view: ClusterView, eligibility: LeaderEligibility, refused: Mapping[Key, int]
) -> list[PartitionLeadership]:
    """Those that nobody has, or nobody who may lead; `refused`: under which epoch its leader was."""
    return [
        leadership_of(topic, p)
        for topic in view.topics.values()
        for p, leader in enumerate(topic.leaders)
        if topic.replicas[p]
        and (leader not in eligibility.able or refused.get((topic.id, p)) == topic.epochs[p])
    ]


def election_result(
    seat: PartitionLeadership,
    positions: Mapping[str, ReplicaPosition],
    eligibility: LeaderEligibility,
) -> PartitionChange | None:
    """The outcome of an election by these standings; None if it has none yet."""
    fit = sorted(
        (node for node in seat.isr if node in eligibility.able), key=_preference(seat, eligibility)
    )
    leader = winner(seat.isr, positions, fit)
    return None if leader is None else leader_change(seat, leader)


def leader_change(seat: PartitionLeadership, leader: str) -> PartitionChange:
    """A seat goes to a node, or to nobody; the in-sync set stays.

    It is the leader's to shrink: it alone knows which of them have what is committed.
    """
    return PartitionChange(
        seat.topic,
        seat.partition,
        seat.version,
        leader,
        seat.replicas,
        seat.isr,
        anew=leader != NO_LEADER,
    )


def leader_removals(
    seats: list[PartitionLeadership], eligibility: LeaderEligibility
) -> Iterator[PartitionChange]:
    """Those of a leader that may not lead: clients should know that there is nobody."""
    for seat in seats:
        if seat.leader not in {NO_LEADER, *eligibility.able}:
            yield leader_change(seat, NO_LEADER)


def _preference(
    seat: PartitionLeadership, eligibility: LeaderEligibility
) -> Callable[[str], tuple[bool, bool, int]]:
    def key(node: str) -> tuple[bool, bool, int]:
        return node != seat.wanted, node not in eligibility.willing, seat.replicas.index(node)

    return key


def awaited_nodes(
    view: ClusterView,
    eligibility: LeaderEligibility,
    liveness: FailureDetector,
    reaches: Callable[[str], bool],
    now_s: float,
) -> frozenset[str]:
    """Nodes that are up and were never heard, while a cluster starts; one that serves waits for nobody."""
    ages_s = [now_s - heard.since_s for n in eligibility.able if (heard := liveness.last(n))]
    if not ages_s or max(ages_s) > _STARTS_S or min(ages_s) > _PATIENCE_S:
        return frozenset()
    return frozenset(
        node.node
        for node in view.nodes.values()
        # Whoever was heard and fell silent does not open its copies: others are to lead at once.
        if not node.has_left and not liveness.last(node.node) and reaches(node.node)
    )


def can_wait(seat: PartitionLeadership, nodes: Collection[str]) -> bool:
    """Whether a seat is better left to one of these than given to somebody else first."""
    preferred = seat.wanted or seat.replicas[0]
    return preferred in nodes and preferred in seat.isr
