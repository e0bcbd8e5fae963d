"""Replica reassignment (no I/O): the target replicas of each partition, and the next step.

Targets are stored in the metadata, so a new controller can continue. Targets required by a draining
node or a changed replication factor are recomputed until they are reached.

New replicas are added first. Once the whole target is in sync, the leader removes the old replicas
from the ISR, and then they are dropped. A move therefore never reduces redundancy. A replica that
moves within a machine leaves the ISR as soon as its own successor is in sync.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final

from chronosdb.node.controller.election_rules import PartitionLeadership, leadership_of
from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.replication.quorum import meets_every_quorum
from chronosdb.raft import NO_LEADER, ClusterView, Move, NodeState, PartitionChange, TopicInfo
from chronosdb.raft.machine.balance import Wanted, balanced, spread_test
from chronosdb.raft.machine.placement import extended, place
from chronosdb.raft.machine.sites import Sites, count_machines, live_sites, sites_of

#: The states of nodes that must give up all replicas.
LEAVING: Final = frozenset({NodeState.DRAINING, NodeState.LOST})


@dataclass(frozen=True, slots=True)
class _Place:
    """One partition and its replica placement."""

    view: ClusterView
    topic: TopicInfo
    partition: int

    @property
    def key(self) -> tuple[int, int]:
        return self.topic.id, self.partition

    @property
    def replicas(self) -> tuple[str, ...]:
        return self.topic.replicas[self.partition]

    @property
    def isr(self) -> tuple[str, ...]:
        return self.topic.isrs[self.partition]

    @property
    def bound_for(self) -> tuple[str, ...]:
        """The nodes that the partition is being reassigned to, or else its current replicas."""
        return self.topic.target(self.partition) or self.replicas

    @property
    def copies(self) -> int:
        """The number of replicas that the partition should have.

        This is the topic's replication setting. Without one, it is the cluster default or the
        number already assigned, whichever is larger.
        """
        explicit = self.topic.settings.get("replication")
        return explicit or max(len(self.bound_for), self.view.settings.get("replication", 1))

    @property
    def enough(self) -> int:
        """The minimum number of replicas that a reassignment must leave the partition with."""
        return min(self.copies, len(self.bound_for))

    def best(self, sites: Sites) -> tuple[str, ...]:
        """Return the partition's ideal replicas among the nodes in `sites`."""
        return place(self.topic.id, self.partition, sites, self.copies)

    def to(self, target: tuple[str, ...]) -> Move:
        return Move(self.topic.name, self.partition, target)

    def altered(self, replicas: tuple[str, ...], isr: tuple[str, ...]) -> PartitionChange:
        """Build a metadata change that sets the partition's replicas and ISR.

        The first replica becomes the leader.
        """
        name = self.topic.name
        p = self.partition
        version = self.topic.versions[self.partition]
        return PartitionChange(name, p, version, replicas[0], replicas, isr, anew=True)


def _places(view: ClusterView) -> Iterator[_Place]:
    for topic in view.topics.values():
        for p in range(topic.partitions):
            yield _Place(view, topic, p)


def needed_moves(view: ClusterView, gone: Collection[str] = ()) -> list[Move]:
    """List the new reassignments needed to drain nodes and to meet replication factors.

    Nodes in `gone` have been down too long, and are replaced as targets.
    """
    sites = live_sites(view.nodes)
    leaving = {n.node for n in view.nodes.values() if n.state in LEAVING}
    moves = []
    for one in _places(view):
        # A target that is down and not yet in sync can be replaced.
        lost = {node for node in gone if node not in one.isr and one.topic.target(one.partition)}
        target = _without(one, leaving | lost, sites)
        # A draining node keeps its replicas if too few other nodes exist.
        if one.replicas and target != one.bound_for and len(target) >= one.enough:
            moves.append(one.to(target))
    return moves


def _without(one: _Place, leaving: Collection[str], sites: Sites) -> tuple[str, ...]:
    """Return a partition's target replicas, with the `leaving` nodes replaced by available ones."""
    remaining = tuple(node for node in one.bound_for if node not in leaving)
    if remaining == one.bound_for and len(remaining) == one.copies:
        return remaining  # The common case needs no placement.
    if len(remaining) > one.copies:
        return _fewer(one, remaining)
    candidates = [node for node in sites if node not in leaving]
    known = sites_of(one.view.nodes[node] for node in (*remaining, *candidates))
    new = list(
        extended(one.topic.id, one.partition, known, remaining, one.copies)[len(remaining) :]
    )
    # Replacements take the same positions, which keeps preferred leaders balanced.
    filled = [node if node in remaining else new.pop(0) if new else "" for node in one.bound_for]
    return tuple(node for node in [*filled, *new] if node)


def _fewer(one: _Place, remaining: tuple[str, ...]) -> tuple[str, ...]:
    """Drop surplus replicas, but never the leader.

    Those that share a machine go first, then those that are out of sync, then the least preferred.
    """
    kept = list(remaining)
    machines = {node: one.view.nodes[node].machine_name for node in kept}

    def worth(node: str) -> tuple[bool, bool, int]:
        is_alone = sum(machines[other] == machines[node] for other in kept) == 1
        return is_alone, node in one.isr, -remaining.index(node)

    while len(kept) > one.copies:
        followers = (node for node in kept if node != one.topic.leaders[one.partition])
        kept.remove(min(followers, key=worth))
    return tuple(kept)


def rebalanced(view: ClusterView) -> list[Move]:
    """List the moves that spread leaders and replicas evenly over the live nodes.

    A partition stays as it is if the move would cost it a replica.
    """
    sites = live_sites(view.nodes)
    machines = count_machines(sites)
    places = []
    stuck = []
    for one in _places(view):
        if one.replicas and machines >= min(one.copies, len(one.replicas)):
            places.append(one)
        else:
            stuck.append(one.bound_for)
    targets = balanced(
        [Wanted(*one.key, one.bound_for, one.copies) for one in places], sites, stuck
    )
    return [one.to(to) for one, to in zip(places, targets, strict=True) if to != one.bound_for]


def rebalanced_for_newcomers(view: ClusterView) -> list[Move]:
    """List the moves of a rebalance if it would more than double some node's replicas.

    That tells a new node from an operator's own placement, with no record of who joined when.
    """
    moves = rebalanced(view)
    before = {one.key: one.bound_for for one in _places(view)}
    after = before | {(move.topic, move.partition): move.target for move in moves}
    held = Counter(chain.from_iterable(before.values()))
    shares = Counter(chain.from_iterable(after.values()))
    return moves if any(share > 2 * held[node] for node, share in shares.items()) else []


def respread(view: ClusterView) -> list[Move]:
    """List the moves for the partitions that could be spread over more machines or racks."""
    sites = live_sites(view.nodes)
    is_spread = spread_test(sites)
    machines = count_machines(sites)
    crowded = []
    others = []
    for one in _places(view):
        can_move = sites.keys() >= set(one.bound_for) and machines >= len(one.bound_for)
        if can_move and not is_spread(one.bound_for):
            crowded.append(one)
        else:
            others.append(one.bound_for)
    wanted = [Wanted(*one.key, one.bound_for, len(one.bound_for)) for one in crowded]
    return [one.to(to) for one, to in zip(crowded, balanced(wanted, sites, others), strict=True)]


def cancelled(view: ClusterView) -> list[Move]:
    """List the moves that cancel all reassignments, keeping old replicas and dropping new ones."""
    moving = [one for one in _places(view) if one.topic.target(one.partition)]
    return [one.to(_fewer(one, one.replicas)) for one in moving]


def initial_placements(view: ClusterView, assignable: Collection[str]) -> list[PartitionChange]:
    """Assign replicas to the partitions that were created while no node was available."""
    sites = {node: site for node, site in live_sites(view.nodes).items() if node in assignable}
    empty = [(one, one.best(sites)) for one in _places(view) if not one.replicas]
    return [one.altered(placed, placed) for one, placed in empty if placed]


def immovable(view: ClusterView, node: str) -> TopicInfo | None:
    """Return a topic that blocks draining `node` because no other node can take its replica."""
    sites = live_sites(view.nodes)
    for one in _places(view):
        if node in one.bound_for and len(_without(one, {node}, sites)) < one.enough:
            return one.topic
    return None


def drained(view: ClusterView, nodes: Collection[str]) -> list[tuple[TopicInfo, tuple[str, ...]]]:
    """Return each partition's topic and the replicas that it will have once `nodes` are drained."""
    sites = live_sites(view.nodes)
    leaving = {*nodes, *(info.node for info in view.nodes.values() if info.state in LEAVING)}
    outcomes = []
    for one in _places(view):
        target = _without(one, leaving, sites)
        outcomes.append((one.topic, target if len(target) >= one.enough else one.bound_for))
    return outcomes


def evacuated(view: ClusterView, node: str) -> tuple[list[Move], list[PartitionChange]]:
    """Plan how to move every partition off a node that is permanently lost.

    Return two lists: ordinary reassignments, and unclean leader changes for partitions that have
    lost a majority of their ISR. The latter may lose acknowledged records.
    """
    sites = {name: site for name, site in live_sites(view.nodes).items() if name != node}
    given_up = {node, *(n.node for n in view.nodes.values() if n.state is NodeState.LOST)}
    machine_of = view.machine_of()
    moves = []
    losses = []
    for one in _places(view):
        if node not in {*one.replicas, *one.bound_for}:
            continue
        left = tuple(other for other in one.isr if other not in given_up)
        # Prefer existing replicas, even on nodes that are down. The newest has the least data and
        # is last.
        successors = tuple(other for other in one.replicas if other not in given_up)
        if meets_every_quorum(one.isr, left, machine_of):
            moves.append(one.to(_without(one, given_up, sites)))
        elif left:
            # An election finds the best remaining log.
            losses.append(replace(one.altered(successors, left), leader=NO_LEADER, unclean=True))
        elif successors := successors or one.best(sites):
            losses.append(replace(one.altered(successors, successors[:1]), unclean=True))
    return moves, losses


def replica_count(view: ClusterView, node: str) -> int:
    """Return the number of replicas on a node."""
    return sum(node in one.replicas for one in _places(view))


def unfinished(view: ClusterView) -> int:
    """Return the number of unfinished reassignments."""
    return sum(bool(target) for topic in view.topics.values() for target in topic.targets)


@dataclass(frozen=True, slots=True)
class Steps:
    """The reassignment steps that can be taken now."""

    changes: tuple[PartitionChange, ...]
    #: Leadership transfers, one entry per possible target.
    transfers: tuple[PartitionLeadership, ...]


def next_steps(view: ClusterView, eligibility: LeaderEligibility, in_flight_max: int) -> Steps:
    """Plan each reassignment's next step. At most `in_flight_max` partitions copy data at once."""
    moving = [
        (topic, p) for topic in view.topics.values() for p, to in enumerate(topic.targets) if to
    ]
    # A partition without a live leader copies nothing, so it does not use a slot.
    room = in_flight_max - sum(
        topic.leaders[p] in eligibility.electable and _catches_up(topic, p) for topic, p in moving
    )
    changes: list[PartitionChange] = []
    transfers: list[PartitionLeadership] = []
    for topic, p in moving:
        change = _change(topic, p, eligibility, room)
        if change is not None:
            changes.append(change)
            if len(change.replicas) > len(topic.replicas[p]):
                room -= 1
        elif set(topic.target(p)) <= set(topic.isrs[p]) or (
            topic.leaders[p] in topic.superseded(p, eligibility.machine_of)
        ):
            transfers += _prepare_transfer(topic, p, eligibility)
    return Steps(tuple(changes), tuple(transfers))


def _catches_up(topic: TopicInfo, p: int) -> bool:
    incoming = set(topic.target(p)) & set(topic.replicas[p])
    return not incoming <= set(topic.isrs[p])


def _change(
    topic: TopicInfo, p: int, eligibility: LeaderEligibility, room: int
) -> PartitionChange | None:
    target = topic.target(p)
    replicas = topic.replicas[p]
    isr = topic.isrs[p]
    new = [node for node in target if node not in replicas]
    if new:
        # Copying needs a live leader and live targets.
        ready = topic.leaders[p] in eligibility.electable and eligibility.electable.issuperset(new)
        return _with(topic, p, (*replicas, *new), isr) if ready and room > 0 else None
    only_reordered = set(target) == set(replicas)
    if only_reordered or set(isr) == set(target):
        return _with(topic, p, target, tuple(node for node in target if node in isr))
    return None


def _with(
    topic: TopicInfo, p: int, replicas: tuple[str, ...], isr: tuple[str, ...]
) -> PartitionChange:
    return PartitionChange(topic.name, p, topic.versions[p], topic.leaders[p], replicas, isr)


def _prepare_transfer(
    topic: TopicInfo, p: int, eligibility: LeaderEligibility
) -> Iterator[PartitionLeadership]:
    """Yield one leadership transfer per eligible successor, if the leader is being moved away."""
    if topic.leaders[p] in {NO_LEADER, *topic.target(p)}:
        return
    for successor in topic.target(p):
        if successor in eligibility.assignable and successor in topic.isrs[p]:
            yield leadership_of(topic, p, wanted=successor)


def leaders_to_move(view: ClusterView, eligibility: LeaderEligibility) -> list[PartitionLeadership]:
    """List possible leadership transfers away from nodes that are draining, stepping down or sick.

    A leader that cannot reach its quorum is moved too. A partition gets one entry for each in-sync
    replica that could take over.
    """
    preferred = eligibility.preferred
    assignable = eligibility.assignable
    return [
        leadership_of(topic, p, wanted=successor)
        for topic in view.topics.values()
        for p, leader in enumerate(topic.leaders)
        if leader in eligibility.electable
        if (is_stuck := not _can_commit(topic, p, leader, eligibility)) or leader not in preferred
        for successor in _in_sync(topic, p, preferred, eligibility)
        or (
            _in_sync(topic, p, assignable, eligibility)
            if is_stuck or leader not in assignable
            else []
        )
    ]


def leaders_to_return(
    view: ClusterView, eligibility: LeaderEligibility, settled: Collection[str]
) -> list[PartitionLeadership]:
    """List leadership transfers back to preferred replicas on stable (`settled`) nodes."""
    leaderships = []
    for topic in view.topics.values():
        for p, leader in enumerate(topic.leaders):
            if leader not in eligibility.assignable or topic.target(p):
                continue
            better = _in_sync(topic, p, eligibility.assignable & set(settled), eligibility)
            if better and topic.replicas[p].index(better[0]) < topic.replicas[p].index(leader):
                leaderships.append(leadership_of(topic, p, wanted=better[0]))
    return leaderships


def _in_sync(
    topic: TopicInfo, p: int, nodes: Collection[str], eligibility: LeaderEligibility
) -> list[str]:
    """List the in-sync replicas on `nodes` that could commit as leaders."""
    in_sync = (node for node in topic.replicas[p] if node in nodes and node in topic.isrs[p])
    return [node for node in in_sync if _can_commit(topic, p, node, eligibility)]


def _can_commit(topic: TopicInfo, p: int, node: str, eligibility: LeaderEligibility) -> bool:
    return eligibility.can_commit(node, topic.isrs[p], topic.replicas[p])
