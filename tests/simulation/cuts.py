"""Choose the links that a network partition blocks."""

from collections.abc import Sequence
from itertools import permutations

from chronosdb.testing.random_source import Random

#: A directed link: (source host, target host).
Way = tuple[str, str]


def cut_between(
    nodes: Sequence[str], others: Sequence[str], important: Sequence[str], rng: Random
) -> tuple[str, list[Way]]:
    """Return a description of a random network partition and the links that it blocks.

    `others` are client hosts that are partitioned too. `important` are the preferred victims.
    """
    shape = rng.choice(("isolated", "deaf", "mute", "halves", "ring", "chaos"))
    victim = rng.choice(important or nodes) if rng.random() < 0.7 else rng.choice(nodes)
    everybody = [*nodes, *others]
    if shape == "ring":
        return f"{shape} {nodes}", _ring(nodes)
    if shape == "halves":
        side = set(rng.sample(everybody, len(everybody) // 2))
        ways = [way for way in permutations(everybody, 2) if (way[0] in side) != (way[1] in side)]
        return f"{shape} {sorted(side)}", _of_nodes(ways, nodes)
    if shape == "chaos":
        ways = [way for way in permutations(nodes, 2) if rng.random() < 0.4]
        return f"{shape} {ways}", ways
    into = [(one, victim) for one in everybody if one != victim]
    out = [(victim, one) for one in everybody if one != victim]
    return f"{shape} {victim}", {"isolated": into + out, "deaf": into, "mute": out}[shape]


def _ring(nodes: Sequence[str]) -> list[Way]:
    """Return the links between non-adjacent nodes of a ring. Three nodes become a chain."""
    if len(nodes) <= 3:
        return [(nodes[0], nodes[-1]), (nodes[-1], nodes[0])]
    size = len(nodes)
    distant = [
        (i, j) for i, j in permutations(range(size), 2) if (i - j) % size not in (1, size - 1)
    ]
    return [(nodes[i], nodes[j]) for i, j in distant]


def _of_nodes(ways: Sequence[Way], nodes: Sequence[str]) -> list[Way]:
    """Keep only links that involve a node, since clients do not connect to each other."""
    return [way for way in ways if way[0] in nodes or way[1] in nodes]
