"""What stops if a machine or a rack is lost (guarantee I32). No I/O.

Cluster status, the warnings of `drain` and `remove`, and the choice of voters all ask this module.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.replication.quorum import default_min_insync, quorum
from chronosdb.raft import TopicInfo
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
            " topic three replicas, and run `chronos cluster rebalance` while all nodes are up"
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
    alike = defaultdict[tuple[frozenset[str], int], Counter[str]](Counter)
    for topic, isr in partitions:
        alike[frozenset(isr), _replicas_needed(topic, len(isr))][topic.name] += 1
    running_voters = set(voters).difference(down)
    found = []
    for domain in domains(sites):
        stops_metadata = _falls_short(running_voters, domain, quorum(len(voters)))
        stopped = Counter[str]()
        for (replicas, needed), topics in alike.items():
            if _falls_short(replicas.difference(down), domain, needed):
                stopped += topics
        if stops_metadata or stopped:
            found.append(Outage(domain, stops_metadata, stopped))
    return found


def _replicas_needed(topic: TopicInfo, in_sync: int) -> int:
    """Return how many of a partition's `in_sync` replicas must run for it to accept publishes."""
    min_insync = topic.settings.get("min_insync") or default_min_insync(
        topic.settings.get("replication", 1)
    )
    for_election = in_sync - quorum(in_sync) + 1
    # The leader can drop the missing replicas from the ISR, down to `min_insync`.
    smallest_isr = min(in_sync, min_insync)
    for_commit = smallest_isr if topic.settings.get("acks") == Acks.ALL else quorum(smallest_isr)
    return max(for_election, for_commit)


def _falls_short(running: Collection[str], domain: Domain, needed: int) -> bool:
    """Tell whether enough nodes are running now, but would not be without a domain."""
    return sum(node not in domain.nodes for node in running) < needed <= len(running)
