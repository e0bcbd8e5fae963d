"""Even placement of leaders and replicas, for new topics and for a rebalance.

The state machine calls this, so a change of its results needs a new level.

No partition has two replicas on one machine. Partitions keep the replicas that they have, as far as
that and the racks allow. Leaderships then move from fuller
to emptier nodes until any two nodes differ by at most one, in each topic and overall. Followers move
in the same way, but only where that keeps a partition spread over the racks.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain
from typing import NamedTuple, TypeAlias, final

from chronosdb.raft.machine.placement import score
from chronosdb.raft.machine.sites import Sites, count_machines

#: The nodes of a partition, preferred leader first.
Replicas: TypeAlias = tuple[str, ...]


class Wanted(NamedTuple):
    """A partition to place: where it is now, and how many replicas it should have."""

    topic_id: int
    partition: int
    held: Replicas
    copies: int


def balanced(
    wanted: Iterable[Wanted], sites: Sites, others: Sequence[Replicas] = ()
) -> list[Replicas]:
    """Return the replicas for each of `wanted`, on the nodes in `sites`.

    The partitions in `others` stay where they are, but count towards their nodes' totals. A machine
    without a rack counts as its own rack. Balancing the result again changes nothing.
    """
    if not sites:
        return [() for _ in wanted]
    return _Balancer(sites, others).run(wanted)


def spread_test(sites: Sites) -> Callable[[Replicas], bool]:
    """Return a function that tells whether replicas use the machines and racks as well as possible."""
    balancer = _Balancer(sites, ())
    return cache(lambda held: balancer.kept(held, len(held)) == held)


@final
class _Tally:
    """The partitions that each node leads, or holds, in one topic or in the whole cluster."""

    def __init__(self, unmoved: Iterable[str] = ()) -> None:
        self.count = Counter(unmoved)
        #: Ordered sets.
        self.on: defaultdict[str, dict[_Partition, None]] = defaultdict(dict)

    def add(self, node: str, partition: _Partition) -> None:
        self.count[node] += 1
        self.on[node][partition] = None

    def remove(self, node: str, partition: _Partition) -> None:
        self.count[node] -= 1
        del self.on[node][partition]


class _Scope(NamedTuple):
    """A topic, or the whole cluster."""

    leaders: _Tally
    replicas: _Tally


@dataclass(eq=False, slots=True)
class _Partition:
    wanted: Wanted
    topic: _Scope
    replicas: Replicas = ()
    #: The rack of each replica.
    racks: tuple[int, ...] = ()


@final
class _Balancer:
    def __init__(self, sites: Sites, others: Sequence[Replicas]) -> None:
        numbers: dict[tuple[str, str], int] = {}
        self._racks = {
            node: numbers.setdefault(site.outer, len(numbers))
            for node, site in sorted(sites.items())
        }
        self._machines = {node: site.machine for node, site in sites.items()}
        self._machine_count = count_machines(sites)
        #: The number of machines in each rack.
        self._rack_sizes = Counter(site.outer for site in set(sites.values()))
        self._cluster = _Scope(
            _Tally(replicas[0] for replicas in others if replicas),
            _Tally(chain.from_iterable(others)),
        )

    def run(self, wanted: Iterable[Wanted]) -> list[Replicas]:
        topics: defaultdict[int, _Scope] = defaultdict(lambda: _Scope(_Tally(), _Tally()))
        partitions = [_Partition(one, topics[one.topic_id]) for one in wanted]
        for one in partitions:
            self._assign(one, self.kept(one.wanted.held, one.wanted.copies))
        for one in partitions:
            if not one.replicas:
                self._add_leader(one)
        for one in partitions:
            while len(one.replicas) < min(one.wanted.copies, self._machine_count):
                self._add_follower(one)
        # Each move lowers a topic's sum of squared counts, or keeps it and lowers the cluster's.
        scopes = [*topics.values(), self._cluster]
        for scope in scopes:
            self._level(scope.leaders, self._cluster.leaders, partial(self._move_leader, scope))
        while sum(
            self._level(scope.replicas, self._cluster.replicas, partial(self._move_follower, scope))
            for scope in scopes
        ):
            pass
        for one in partitions:
            del one.topic  # The topic refers to its partitions.
        return [one.replicas for one in partitions]

    def kept(self, held: Replicas, copies: int) -> Replicas:
        """Return those of the replicas `held` that can be part of an even spread over the racks."""
        # Each rack gets `share` replicas if it has the machines, and `extra` racks get one more.
        share = 0
        extra = min(copies, self._machine_count)
        while extra > (larger := sum(size > share for size in self._rack_sizes.values())):
            share = share + 1
            extra = extra - larger
        kept: list[str] = []
        for node in filter(self._racks.__contains__, held):
            if not self._has_own_machine(node, kept):
                continue
            used = sum(self._racks[other] == self._racks[node] for other in kept)
            if used < share or (used == share and extra):
                if used == share:
                    extra -= 1
                kept.append(node)
        return tuple(kept)

    def _add_leader(self, one: _Partition) -> None:
        tallies = one.topic.leaders, self._cluster.leaders, self._cluster.replicas
        self._assign(one, (self._emptiest(one, self._racks, tallies),))

    def _add_follower(self, one: _Partition) -> None:
        taken = {self._machines[node] for node in one.replicas}
        free = {
            node: one.racks.count(rack)
            for node, rack in self._racks.items()
            if self._machines[node] not in taken
        }
        least = min(free.values())
        nodes = [node for node, count in free.items() if count == least]
        node = self._emptiest(one, nodes, (one.topic.replicas, self._cluster.replicas))
        self._assign(one, (*one.replicas, node))

    @staticmethod
    def _emptiest(one: _Partition, nodes: Iterable[str], tallies: Sequence[_Tally]) -> str:
        """Choose by each tally in turn. Hashing breaks ties, so that nodes do not form pairs."""
        left = list(nodes)
        for tally in tallies:
            least = min(tally.count[node] for node in left)
            left = [node for node in left if tally.count[node] == least]
        return max(left, key=partial(score, one.wanted.topic_id, one.wanted.partition))

    def _level(self, tally: _Tally, total: _Tally, move: Callable[[str, str], bool]) -> int:
        """Move from fuller to emptier nodes while that narrows a gap. Return the number of moves."""

        def fullness(node: str) -> tuple[int, int, str]:
            return tally.count[node], total.count[node], node

        moves = 0
        sources = set(self._racks)
        while sources:
            source = max(sources, key=fullness)
            targets = [node for node in self._racks if tally.count[node] + 1 < tally.count[source]]
            if not targets:
                break
            if any(move(source, target) for target in sorted(targets, key=fullness)):
                moves += 1
            else:
                sources.remove(source)
        return moves

    def _move_leader(self, scope: _Scope, source: str, target: str) -> bool:
        """Move one leadership, if possible one that needs no data copied."""
        for one in chain(scope.replicas.on[target], scope.leaders.on[source]):
            count = one.topic.leaders.count
            if one.replicas[0] == source and count[source] > count[target]:
                old = target if target in one.replicas else self._fullest_replaceable(one, target)
                self._assign(one, (target, *(node for node in one.replicas if node != old)))
                return True
        return False

    def _fullest_replaceable(self, one: _Partition, new: str) -> str:
        """Choose the replica that `new` replaces. It is in the same machine or rack, if one is."""
        return max(
            (node for node in one.replicas if self._can_replace(one, node, new)),
            key=lambda node: (one.topic.replicas.count[node], self._cluster.replicas.count[node]),
        )

    def _move_follower(self, scope: _Scope, source: str, target: str) -> bool:
        for one in scope.replicas.on[source]:
            if one.replicas[0] != source and self._can_replace(one, source, target):
                count = one.topic.replicas.count
                if count[source] > count[target]:
                    self._assign(one, tuple(target if n == source else n for n in one.replicas))
                    return True
        return False

    def _can_replace(self, one: _Partition, old: str, new: str) -> bool:
        """Tell whether the partition would still be spread as well with `new` for `old`."""
        left = self._racks[old]
        entered = self._racks[new]
        fits = left == entered or one.racks.count(left) > one.racks.count(entered)
        staying = (node for node in one.replicas if node != old)
        return fits and new != old and self._has_own_machine(new, staying)

    def _has_own_machine(self, node: str, others: Iterable[str]) -> bool:
        """Tell whether none of the `others` is on a node's machine."""
        return self._machines[node] not in map(self._machines.__getitem__, others)

    def _assign(self, one: _Partition, replicas: Replicas) -> None:
        for scope in (one.topic, self._cluster):
            for tally, end in ((scope.leaders, 1), (scope.replicas, None)):
                for node in one.replicas[:end]:
                    tally.remove(node, one)
                for node in replicas[:end]:
                    tally.add(node, one)
        one.replicas = replicas
        one.racks = tuple(map(self._racks.__getitem__, replicas))
