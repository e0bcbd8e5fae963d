"""Election rules (pure): which partitions need a leader, when to wait, and which replica wins.

A cluster that starts: nodes that are about to be there are waited for a little (pure).

Whoever has opened its copies first could lead everything. It would have to hand most of it back right after,
and each handover costs as much as an election, and a copy opened anew.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

from chronosdb.node.controller.failure_detector import Fitness, Liveness
from chronosdb.node.replication.messages import Trust
from chronosdb.node.replication.quorum import quorum
from chronosdb.raft import NOBODY, ClusterView, PartitionChange, TopicInfo

#: (topic id, partition).
Key: TypeAlias = tuple[int, int]

#: A cluster starts as long as all that are there have come within this time.
_STARTS_S: Final = 30.0
#: Nobody is waited for longer after whoever came last.
_PATIENCE_S: Final = 5.0


class Standing(NamedTuple):
    """How far a replica's log goes, as of when it promised to take nothing more of an old epoch."""

    #: Of the leader whose records end the log.
    last_epoch: int
    #: As far as it is synced.
    end_lsn: int
    trust: Trust = Trust.WITNESS


def winner(isr: Sequence[str], standings: Mapping[str, Standing], fit: Sequence[str]) -> str | None:
    """Of `fit`, the preferred first, who may lead and has most; None if that cannot be said yet.

    Whatever was committed is with a quorum of the ISR. At least `surely` of those who answered are
    of that quorum, so the one that comes `surely`-th by its log has all of it, and so has everyone
    who is no worse.

    That holds for witnesses only (I18). If they are too few although the whole ISR has responded, as
    after a restore of every node, there is nobody left to wait for: unverified replicas then count,
    and only the best log may win.
    """
    answered = _logs(isr, standings, Trust.WITNESS)
    surely = quorum(len(isr)) - (len(isr) - len(answered))
    if surely < 1 and all(node in standings for node in isr):
        answered = _logs(isr, standings, Trust.UNVERIFIED)
        surely = min(1, quorum(len(isr)) - (len(isr) - len(answered)))
    if surely < 1:
        return None
    least = sorted(answered.values(), reverse=True)[surely - 1]
    able = [node for node in fit if node in answered and answered[node] >= least]
    # `max` takes the first of equals.
    return max(able, key=answered.__getitem__, default=None)


def _logs(
    isr: Sequence[str], standings: Mapping[str, Standing], worst: Trust
) -> dict[str, tuple[int, int]]:
    return {
        node: (one.last_epoch, one.end_lsn)
        for node, one in standings.items()
        if node in isr and one.trust <= worst
    }


@dataclass(frozen=True, slots=True)
class Seat:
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


def seat_of(topic: TopicInfo, p: int, wanted: str = "") -> Seat:
    """The seat of a topic's partition."""
    return Seat(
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


def open_seats(view: ClusterView, fitness: Fitness, refused: Mapping[Key, int]) -> list[Seat]:
    """Those that nobody has, or nobody who may lead; `refused`: under which epoch its leader was."""
    return [
        seat_of(topic, p)
        for topic in view.topics.values()
        for p, leader in enumerate(topic.leaders)
        if topic.replicas[p]
        and (leader not in fitness.able or refused.get((topic.id, p)) == topic.epochs[p])
    ]


def filled(
    seat: Seat, standings: Mapping[str, Standing], fitness: Fitness
) -> PartitionChange | None:
    """The outcome of an election by these standings; None if it has none yet."""
    fit = sorted(
        (node for node in seat.isr if node in fitness.able), key=_preference(seat, fitness)
    )
    leader = winner(seat.isr, standings, fit)
    return None if leader is None else taken(seat, leader)


def taken(seat: Seat, leader: str) -> PartitionChange:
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
        anew=leader != NOBODY,
    )


def deserted(seats: list[Seat], fitness: Fitness) -> Iterator[PartitionChange]:
    """Those of a leader that may not lead: clients should know that there is nobody."""
    for seat in seats:
        if seat.leader not in {NOBODY, *fitness.able}:
            yield taken(seat, NOBODY)


def _preference(seat: Seat, fitness: Fitness) -> Callable[[str], tuple[bool, bool, int]]:
    def key(node: str) -> tuple[bool, bool, int]:
        return node != seat.wanted, node not in fitness.willing, seat.replicas.index(node)

    return key


def awaited(
    view: ClusterView,
    fitness: Fitness,
    liveness: Liveness,
    reaches: Callable[[str], bool],
    now_s: float,
) -> frozenset[str]:
    """Nodes that are up and were never heard, while a cluster starts; one that serves waits for nobody."""
    ages_s = [now_s - heard.since_s for n in fitness.able if (heard := liveness.last(n))]
    if not ages_s or max(ages_s) > _STARTS_S or min(ages_s) > _PATIENCE_S:
        return frozenset()
    return frozenset(
        node.node
        for node in view.nodes.values()
        # Whoever was heard and fell silent does not open its copies: others are to lead at once.
        if not node.has_left and not liveness.last(node.node) and reaches(node.node)
    )


def can_wait(seat: Seat, nodes: Collection[str]) -> bool:
    """Whether a seat is better left to one of these than given to somebody else first."""
    preferred = seat.wanted or seat.replicas[0]
    return preferred in nodes and preferred in seat.isr
