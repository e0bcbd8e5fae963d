"""Replica reassignment (pure): the target replicas of each partition, and the next step.

Where partitions should be (pure): what draining, a topic's replication and rebalancing ask for.

A plan is noted in the metadata as each partition's target, so another controller can go on with it;
what follows from the state of nodes and topics is planned again and again, until nothing is missing.

The next step of each partition on its way to its target (pure).

New copies come first; when all of the target are in sync, the leader among them lets the others go out
of the in-sync set, and then they go. So at no time are there fewer copies than before.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from chronosdb.node.controller.election_rules import PartitionLeadership, leadership_of
from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.replication.quorum import quorum
from chronosdb.raft import NO_LEADER, ClusterView, Move, NodeState, PartitionChange, TopicInfo
from chronosdb.raft.machine.placement import evenly, extended, place

#: The states of nodes that are to have nothing.
LEAVING: Final = frozenset({NodeState.DRAINING, NodeState.LOST})


@dataclass(frozen=True, slots=True)
class _Place:
    """One partition, and where it is."""

    view: ClusterView
    topic: TopicInfo
    partition: int

    @property
    def key(self) -> tuple[int, int]:
        """Which partition."""
        return self.topic.id, self.partition

    @property
    def replicas(self) -> tuple[str, ...]:
        return self.topic.replicas[self.partition]

    @property
    def isr(self) -> tuple[str, ...]:
        return self.topic.isrs[self.partition]

    @property
    def bound_for(self) -> tuple[str, ...]:
        """Where it will be if nothing else is planned."""
        return self.topic.target(self.partition) or self.replicas

    @property
    def copies(self) -> int:
        """How many there should be. Only a topic that says so gets fewer than it has.

        On its way it has more: those that come and those that go.
        """
        explicit = self.topic.settings.get("replication")
        return explicit or max(len(self.bound_for), self.view.settings.get("replication", 1))

    @property
    def enough(self) -> int:
        """With fewer copies it must not end."""
        return min(self.copies, len(self.bound_for))

    def best(self, racks: Mapping[str, str]) -> tuple[str, ...]:
        """Where it would be had it been made on these nodes."""
        return place(self.topic.id, self.partition, racks, self.copies)

    def to(self, target: tuple[str, ...]) -> Move:
        return Move(self.topic.name, self.partition, target)

    def altered(self, replicas: tuple[str, ...], isr: tuple[str, ...]) -> PartitionChange:
        """Led by the first of new replicas."""
        name, p, version = self.topic.name, self.partition, self.topic.versions[self.partition]
        return PartitionChange(name, p, version, replicas[0], replicas, isr, anew=True)


def _places(view: ClusterView) -> Iterator[_Place]:
    for topic in view.topics.values():
        for p in range(topic.partitions):
            yield _Place(view, topic, p)


def homes(view: ClusterView) -> dict[str, str]:
    """The rack of every node that may be given partitions."""
    return {n.node: n.rack for n in view.nodes.values() if n.state is NodeState.ALIVE}


def needed_moves(view: ClusterView, gone: Collection[str] = ()) -> list[Move]:
    """The moves that nodes to be drained and the topics' replication ask for, if not planned yet.

    `gone`: nodes that were away for so long that nothing new should go there after all.
    """
    racks = homes(view)
    leaving = {n.node for n in view.nodes.values() if n.state in LEAVING}
    moves = []
    for one in _places(view):
        # Who comes and is not there yet need not be waited for.
        lost = {node for node in gone if node not in one.isr and one.topic.target(one.partition)}
        target = _without(one, leaving | lost, racks)
        # With too few nodes to go to, a node that is drained keeps its copies.
        if one.replicas and target != one.bound_for and len(target) >= one.enough:
            moves.append(one.to(target))
    return moves


def _without(one: _Place, leaving: Collection[str], racks: Mapping[str, str]) -> tuple[str, ...]:
    """Where a partition should be if these nodes are to have nothing, and new ones are of `racks`."""
    stays = tuple(node for node in one.bound_for if node not in leaving)
    if stays == one.bound_for and len(stays) == one.copies:
        return stays  # As nearly always, and found without choosing among all nodes.
    if len(stays) > one.copies:
        return _fewer(one, stays)
    nodes = one.view.nodes
    known = {node: nodes[node].rack for node in stays} | {
        node: rack for node, rack in racks.items() if node not in leaving
    }
    new = list(extended(one.topic.id, one.partition, known, stays, one.copies)[len(stays) :])
    # They take the places of those that go, so the leaders stay as evenly spread.
    filled = [node if node in stays else new.pop(0) if new else "" for node in one.bound_for]
    return tuple(node for node in [*filled, *new] if node)


def _fewer(one: _Place, stays: tuple[str, ...]) -> tuple[str, ...]:
    """Who is not in sync goes first, then the least preferred; the leader never."""
    spare = sorted(
        (node for node in stays if node != one.topic.leaders[one.partition]),
        key=lambda node: (node in one.isr, -stays.index(node)),
    )
    dropped = set(spare[: max(0, len(stays) - one.copies)])
    return tuple(node for node in stays if node not in dropped)


def rebalanced(view: ClusterView) -> list[Move]:
    """The moves to where all partitions would be, had they been made on the nodes there are now.

    By rendezvous hashing nothing moves that need not: a new node gets its share, and no two old ones
    exchange anything. What has one copy moves until shares are even.
    """
    racks = homes(view)
    even = _evened(view, racks)
    targets = [(one, even.get(one.key) or one.best(racks)) for one in _places(view) if one.replicas]
    return [
        one.to(target)
        for one, target in targets
        if target != one.bound_for and len(target) >= min(one.copies, len(one.replicas))
    ]


def cancelled(view: ClusterView) -> list[Move]:
    """The moves that end all others: what was to go stays, and new copies go again."""
    moving = [one for one in _places(view) if one.topic.target(one.partition)]
    return [one.to(_fewer(one, one.replicas)) for one in moving]


def _evened(view: ClusterView, racks: Collection[str]) -> dict[tuple[int, int], tuple[str, ...]]:
    """Homes of the partitions of topics with one copy each."""
    found: dict[tuple[int, int], tuple[str, ...]] = {}
    for topic in view.topics.values():
        places = [_Place(view, topic, p) for p in range(topic.partitions)]
        if racks and all(one.copies == len(one.bound_for) == 1 for one in places):
            new = evenly(topic.id, [one.bound_for[0] for one in places], racks)
            found.update({one.key: (node,) for one, node in zip(places, new, strict=True)})
    return found


def initial_placements(view: ClusterView, willing: Collection[str]) -> list[PartitionChange]:
    """Places for partitions that were made when there was no node, and so are empty."""
    racks = {node: rack for node, rack in homes(view).items() if node in willing}
    empty = [(one, one.best(racks)) for one in _places(view) if not one.replicas]
    return [one.altered(placed, placed) for one, placed in empty if placed]


def immovable(view: ClusterView, node: str) -> TopicInfo | None:
    """A topic of whose copies a node could not give one away if it were drained; None: it could all."""
    racks = homes(view)
    for one in _places(view):
        if node in one.bound_for and len(_without(one, {node}, racks)) < one.enough:
            return one.topic
    return None


def evacuated(view: ClusterView, node: str) -> tuple[list[Move], list[PartitionChange]]:
    """What gets a node that is gone for good out of everything, however few copies remain.

    The changes are of partitions of which those who are left cannot tell what was acknowledged, for too
    many who may know it were given up, this node and others before it: what only those had is lost.
    """
    racks = {name: rack for name, rack in homes(view).items() if name != node}
    given_up = {node, *(n.node for n in view.nodes.values() if n.state is NodeState.LOST)}
    moves, losses = [], []
    for one in _places(view):
        if node not in {*one.replicas, *one.bound_for}:
            continue
        left = tuple(other for other in one.isr if other not in given_up)
        # Old copies, be their nodes away: what they have is not lost. Who came last has least, and is last.
        heirs = tuple(other for other in one.replicas if other not in given_up)
        if len(one.isr) - len(left) < quorum(len(one.isr)):
            moves.append(one.to(_without(one, given_up, racks)))
        elif left:
            # An election among them finds out who has most.
            losses.append(replace(one.altered(heirs, left), leader=NO_LEADER, unclean=True))
        elif heirs := heirs or one.best(racks):
            losses.append(replace(one.altered(heirs, heirs[:1]), unclean=True))
    return moves, losses


def replica_count(view: ClusterView, node: str) -> int:
    """How many partitions a node has copies of."""
    return sum(node in one.replicas for one in _places(view))


def unfinished(view: ClusterView) -> int:
    """How many partitions are on their way to somewhere else."""
    return sum(bool(target) for topic in view.topics.values() for target in topic.targets)


@dataclass(frozen=True, slots=True)
class Steps:
    """What can be done now."""

    changes: tuple[PartitionChange, ...]
    #: Leaderships that are to go to the one that each wants, by an orderly handover; once for each heir.
    transfers: tuple[PartitionLeadership, ...]


def next_steps(view: ClusterView, eligibility: LeaderEligibility, in_flight_max: int) -> Steps:
    """For all partitions that have a target; at most so many get new copies at one time."""
    moving = [
        (topic, p) for topic in view.topics.values() for p, to in enumerate(topic.targets) if to
    ]
    # Where the leader is away nothing is copied, and others need not wait for that.
    room = in_flight_max - sum(
        topic.leaders[p] in eligibility.able and _catches_up(topic, p) for topic, p in moving
    )
    changes: list[PartitionChange] = []
    transfers: list[PartitionLeadership] = []
    for topic, p in moving:
        change = _change(topic, p, eligibility, room)
        if change is not None:
            changes.append(change)
            room -= len(change.replicas) > len(topic.replicas[p])
        elif set(topic.target(p)) <= set(topic.isrs[p]):
            transfers += _prepare_transfer(topic, p, eligibility)
    return Steps(tuple(changes), tuple(transfers))


def _catches_up(topic: TopicInfo, p: int) -> bool:
    coming = set(topic.target(p)) & set(topic.replicas[p])
    return not coming <= set(topic.isrs[p])


def _change(
    topic: TopicInfo, p: int, eligibility: LeaderEligibility, room: int
) -> PartitionChange | None:
    target, replicas, isr = topic.target(p), topic.replicas[p], topic.isrs[p]
    new = [node for node in target if node not in replicas]
    if new:
        # Nobody copies from nobody, or to a node that is away.
        ready = topic.leaders[p] in eligibility.able and eligibility.able.issuperset(new)
        return _with(topic, p, (*replicas, *new), isr) if ready and room > 0 else None
    only_ordered_anew = set(target) == set(replicas)
    if only_ordered_anew or set(isr) == set(target):
        return _with(topic, p, target, tuple(node for node in target if node in isr))
    return None


def _with(
    topic: TopicInfo, p: int, replicas: tuple[str, ...], isr: tuple[str, ...]
) -> PartitionChange:
    return PartitionChange(topic.name, p, topic.versions[p], topic.leaders[p], replicas, isr)


def _prepare_transfer(
    topic: TopicInfo, p: int, eligibility: LeaderEligibility
) -> Iterator[PartitionLeadership]:
    """A leader that is to go cannot let itself go."""
    if topic.leaders[p] in {NO_LEADER, *topic.target(p)}:
        return
    for heir in topic.target(p):
        if heir in eligibility.willing:
            yield leadership_of(topic, p, wanted=heir)


def leaders_to_relieve(
    view: ClusterView, eligibility: LeaderEligibility
) -> list[PartitionLeadership]:
    """Leaderships of nodes that are drained, or about to stop, once for each who could have them."""
    return [
        leadership_of(topic, p, wanted=heir)
        for topic in view.topics.values()
        for p, leader in enumerate(topic.leaders)
        if leader in eligibility.able and leader not in eligibility.willing
        for heir in _in_sync(topic, p, eligibility.willing)
    ]


def leaders_to_return(
    view: ClusterView, eligibility: LeaderEligibility, settled: Collection[str]
) -> list[PartitionLeadership]:
    """Leaderships that a more preferred replica can have back, which is in sync and here to stay."""
    seats = []
    for topic in view.topics.values():
        for p, leader in enumerate(topic.leaders):
            if leader not in eligibility.willing or topic.target(p):
                continue
            better = _in_sync(topic, p, eligibility.willing & set(settled))
            if better and topic.replicas[p].index(better[0]) < topic.replicas[p].index(leader):
                seats.append(leadership_of(topic, p, wanted=better[0]))
    return seats


def _in_sync(topic: TopicInfo, p: int, nodes: Collection[str]) -> list[str]:
    return [node for node in topic.replicas[p] if node in nodes and node in topic.isrs[p]]
