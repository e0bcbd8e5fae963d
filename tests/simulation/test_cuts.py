"""The shapes of simulated network partitions."""

import pytest

from chronosdb.testing.random_source import Random
from tests.simulation.cuts import cut_between

NODES = ["a", "b", "c"]


def cuts(shape: str, nodes: list[str], others: list[str]) -> list[set[tuple[str, str]]]:
    """Return the blocked links of many random partitions with the given shape."""
    drawn = (cut_between(nodes, others, ["b"], Random(seed)) for seed in range(200))
    return [set(ways) for what, ways in drawn if what.split()[0] == shape]


@pytest.mark.parametrize("shape", ["isolated", "deaf", "mute", "halves", "ring", "chaos"])
def test_only_links_from_or_to_a_node_are_cut(shape: str) -> None:
    """There are no links between clients or from a host to itself."""
    for ways in cuts(shape, NODES, ["client"]):
        assert all({one, other} & set(NODES) and one != other for one, other in ways)


def test_an_isolated_node_can_neither_send_nor_receive() -> None:
    """The preferred node is the victim most of the time."""
    victims = []
    for ways in cuts("isolated", NODES, ["client"]):
        [victim] = [node for node in NODES if all(node in way for way in ways)]
        assert ways == {
            way
            for other in [*NODES, "client"]
            if other != victim
            for way in ((victim, other), (other, victim))
        }
        victims.append(victim)
    assert victims.count("b") > len(victims) / 2


def test_halves_are_disconnected_only_from_each_other() -> None:
    for ways in cuts("halves", NODES, []):
        assert ways == {(other, one) for one, other in ways}
        assert len(ways) == 4


def test_a_ring_leaves_two_neighbours_and_three_nodes_form_a_chain() -> None:
    five = ["a", "b", "c", "d", "e"]
    assert cuts("ring", NODES, [])[0] == {("a", "c"), ("c", "a")}
    ways = cuts("ring", five, [])[0]
    assert {len([way for way in ways if way[0] == node]) for node in five} == {2}
    assert ("a", "b") not in ways
    assert ("e", "a") not in ways
