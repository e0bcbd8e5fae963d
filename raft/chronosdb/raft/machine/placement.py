"""Deterministic replica placement. Every node and version must compute the same result.

Rendezvous hashing ranks the nodes for each partition, so adding or removing a node moves at most
one replica per partition. Topics with a single replica are balanced exactly instead.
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
    scores = {node: _score(topic_id, partition, node) for node in racks}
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


def evenly(topic_id: int, held: Sequence[str], nodes: Collection[str]) -> tuple[str, ...]:
    """Choose a node for each partition of a single-replica topic, spreading them evenly.

    The nodes' partition counts differ by at most one, which hashing alone would not ensure. `held`
    gives each partition's current node, or "" for none. A partition stays where it is unless its
    node has too many.
    """
    assert nodes, "placement needs at least one node"
    scores = {(p, node): _score(topic_id, p, node) for p in range(len(held)) for node in nodes}
    quota = _shares(topic_id, held, nodes)
    chosen = [""] * len(held)
    keepers = sorted(
        (p for p, node in enumerate(held) if node in nodes), key=lambda p: scores[p, held[p]]
    )
    for p in reversed(keepers):
        if quota[held[p]]:
            chosen[p] = held[p]
            quota[held[p]] -= 1
    for p in range(len(held)):
        if not chosen[p]:
            chosen[p] = max((n for n in nodes if quota[n]), key=lambda n: (scores[p, n], n))
            quota[chosen[p]] -= 1
    return tuple(chosen)


def _shares(topic_id: int, held: Sequence[str], nodes: Collection[str]) -> dict[str, int]:
    """Return how many partitions each node should hold for an even spread.

    Any remainder goes to the nodes that currently hold the most partitions.
    """
    share, over = divmod(len(held), len(nodes))
    have = Counter(held)
    ranked = sorted(nodes, key=lambda n: (have[n], _score(topic_id, len(held), n), n), reverse=True)
    return {node: share + (number < over) for number, node in enumerate(ranked)}


def _score(topic_id: int, partition: int, node: str) -> bytes:
    return blake2b(f"{topic_id}/{partition}/{node}".encode(), digest_size=8).digest()
