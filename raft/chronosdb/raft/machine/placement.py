"""Replica placement by hashing. Every node and version must compute the same result.

Rendezvous hashing ranks the nodes for each partition, so adding or removing a node moves at most
one replica per partition. This needs no knowledge of other partitions, but is only roughly even:
see `balance`.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from hashlib import blake2b

from chronosdb.raft.machine.sites import Sites


def place(topic_id: int, partition: int, sites: Sites, replicas: int) -> tuple[str, ...]:
    """Choose up to `replicas` of the nodes in `sites`, preferred leader first.

    No two are on one machine, and they are spread evenly over the racks.
    """
    assert replicas >= 1, replicas
    return extended(topic_id, partition, sites, (), replicas)


def extended(
    topic_id: int, partition: int, sites: Sites, kept: Sequence[str], replicas: int
) -> tuple[str, ...]:
    """Add nodes of further machines to the replica list `kept`, preferring the least used racks."""
    ranked = sorted(sites, key=lambda node: (score(topic_id, partition, node), node), reverse=True)
    chosen = list(kept)
    while len(chosen) < replicas:
        machines = {sites[node].machine for node in chosen}
        others = [node for node in ranked if sites[node].machine not in machines]
        if not others:
            break
        used = Counter(sites[node].outer for node in chosen)
        uses = [used[sites[node].outer] for node in others]
        chosen.append(others[uses.index(min(uses))])  # On a tie, this is the highest-ranked node.
    return tuple(chosen)


def evenly(topic_id: int, partitions: int, nodes: Collection[str]) -> tuple[str, ...]:
    """Choose a node for each partition of a new single-replica topic, in an old journal."""
    assert nodes, "placement needs at least one node"
    share, over = divmod(partitions, len(nodes))
    ranked = sorted(nodes, key=lambda n: (score(topic_id, partitions, n), n), reverse=True)
    quota = {node: share + (number < over) for number, node in enumerate(ranked)}
    chosen: list[str] = []
    for p in range(partitions):
        _, node = max((score(topic_id, p, node), node) for node in nodes if quota[node])
        chosen.append(node)
        quota[node] -= 1
    return tuple(chosen)


def score(topic_id: int, partition: int, node: str) -> bytes:
    """Rank a node for a partition: the highest score is the best."""
    return blake2b(f"{topic_id}/{partition}/{node}".encode(), digest_size=8).digest()
