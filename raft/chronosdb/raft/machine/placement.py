"""Replica placement by hashing. Every node and version must compute the same result.

Rendezvous hashing ranks the nodes for each partition, so adding or removing a node moves at most
one replica per partition. This needs no knowledge of other partitions, but is only roughly even:
see `balance`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from hashlib import blake2b


def place(
    topic_id: int, partition: int, racks: Mapping[str, str], replicas: int
) -> tuple[str, ...]:
    """Choose up to `replicas` nodes from `racks` (node → rack), preferred leader first.

    Replicas are spread evenly over racks. A node with an empty rack counts as its own rack.
    """
    assert replicas >= 1, replicas
    return extended(topic_id, partition, racks, (), replicas)


def extended(
    topic_id: int,
    partition: int,
    racks: Mapping[str, str],
    kept: Sequence[str],
    replicas: int,
) -> tuple[str, ...]:
    """Add nodes to the replica list `kept`, up to `replicas`, preferring the least used racks."""
    scores = {node: score(topic_id, partition, node) for node in racks}
    others = sorted(racks.keys() - set(kept), key=lambda n: (scores[n], n), reverse=True)
    chosen = list(kept)
    used = Counter(racks[node] for node in chosen)
    while others and len(chosen) < replicas:
        # A node without a rack is its own rack. On ties, `min` picks the highest-ranked node.
        node = min(others, key=lambda n: used[racks[n]] if racks[n] else 0)
        others.remove(node)
        chosen.append(node)
        used[racks[node]] += 1
    return tuple(chosen)


def evenly(topic_id: int, partitions: int, nodes: Collection[str]) -> tuple[str, ...]:
    """Choose a node for each partition of a new single-replica topic, below feature level 3."""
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
