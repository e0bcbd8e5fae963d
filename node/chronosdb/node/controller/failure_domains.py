"""What stops if a machine or a rack is lost (guarantee I32). No I/O.

Cluster status, the warnings of `drain` and `remove`, and the choice of voters all ask this module.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from chronosdb.node.replication.quorum import default_min_insync, meets_every_quorum, quorum
from chronosdb.raft import TopicInfo
from chronosdb.raft.machine.by_machine import MachineOf, machine_count
from chronosdb.raft.machine.sites import Sites


class Domain(NamedTuple):
    """A set of nodes that can fail together."""

    kind: Literal["machine", "rack"]
    name: str
    nodes: frozenset[str]


class Outage(NamedTuple):
    """What the loss of one domain would stop."""

    domain: Domain
    #: Without the metadata, no node renews its lease, so every partition stops too.
    stops_metadata: bool
    #: The number of partitions that would lack replicas, by topic.
    partitions: Counter[str]

    def describe(self) -> str:
        """Say what would stop, and what to do about it."""
        loss = f"the loss of {self.domain.kind} {self.domain.name} would stop"
        if self.stops_metadata:
            return (
                f"{loss} the whole cluster, which would have no majority of its voters left; the"
                f" votes spread by themselves once nodes are up in at least three {self.domain.kind}s"
            )
        count = self.partitions.total()
        first, *others = sorted(self.partitions)
        topics = f"topic {first} and {len(others):,} more" if others else f"topic {first}"
        return (
            f"{loss} {count:,} {'partition' if count == 1 else 'partitions'} of {topics}; give each"
            " topic three replicas and a min_insync below that, and run `chronos cluster rebalance`"
            " while all nodes are up"
        )


def domains(sites: Sites) -> Iterator[Domain]:
    """Yield the machines, and then the racks that hold several machines."""
    machines = defaultdict[str, set[str]](set)
    racks = defaultdict[str, set[str]](set)
    for node, site in sites.items():
        machines[site.machine].add(node)
        racks[site.rack].add(node)
    for name, nodes in sorted(machines.items()):
        yield Domain("machine", name, frozenset(nodes))
    for name, nodes in sorted(racks.items()):
        if name and nodes not in machines.values():
            yield Domain("rack", name, frozenset(nodes))


def outages(
    sites: Sites,
    voters: Collection[str],
    partitions: Iterable[tuple[TopicInfo, Sequence[str]]] = (),
    down: Collection[str] = (),
) -> list[Outage]:
    """List the domains whose loss would stop something that works now.

    `partitions` has the topic and the in-sync replicas of each partition. The nodes in `down` count
    as lost already.
    """
    # Many partitions have the same replicas, and are judged together.
    alike = defaultdict[_Quorum, Counter[str]](Counter)
    for topic, isr in partitions:
        alike[_Quorum.of(topic, isr)][topic.name] += 1
    machine_of = {node: site.machine for node, site in sites.items()}
    working = [
        (needs, running, topics)
        for needs, topics in alike.items()
        if needs.is_met(running := needs.isr.difference(down), machine_of)
    ]
    running_voters = set(voters).difference(down)
    found = []
    for domain in domains(sites):
        stops_metadata = _falls_short(running_voters, domain, quorum(len(voters)))
        stopped = Counter[str]()
        for needs, running, topics in working:
            left = running - domain.nodes
            if left != running and not needs.is_met(left, machine_of):
                stopped += topics
        if stops_metadata or stopped:
            found.append(Outage(domain, stops_metadata, stopped))
    return found


class _Quorum(NamedTuple):
    """What a partition needs in order to accept publishes."""

    isr: frozenset[str]
    min_insync: int

    @classmethod
    def of(cls, topic: TopicInfo, isr: Sequence[str]) -> _Quorum:
        settings = topic.settings
        least = settings.get("min_insync") or default_min_insync(settings.get("replication", 1))
        return cls(frozenset(isr), least)

    def is_met(self, running: Collection[str], machine_of: MachineOf) -> bool:
        """Tell whether the replicas that are `running` can elect a leader and commit."""
        machines_needed = self._for_commit(machine_count(self.isr, machine_of))
        return (
            meets_every_quorum(self.isr, running, machine_of)
            and len(running) >= self._for_commit(len(self.isr))
            and machine_count(running, machine_of) >= machines_needed
        )

    def _for_commit(self, in_sync: int) -> int:
        # The leader can drop the missing replicas from the ISR, down to `min_insync`.
        return min(in_sync, self.min_insync)


def _falls_short(running: Collection[str], domain: Domain, needed: int) -> bool:
    """Tell whether enough nodes are running now, but would not be without a domain."""
    return sum(node not in domain.nodes for node in running) < needed <= len(running)
