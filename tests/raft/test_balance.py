"""Leaders and replicas are spread evenly, with racks respected and few moves."""

from collections import Counter
from random import Random

import pytest

from chronosdb.raft.machine.balance import Wanted, balanced, spread_test
from chronosdb.raft.machine.placement import place
from tests.raft.sites import named, sites


def cluster(seed):
    """Return the racks of 3 to 60 nodes, and some topics as (partitions, replication)."""
    rng = Random(seed)
    names = rng.choice([[""], [""], ["a", "b", "c"], ["a", "b"], ["a", "a", "a", "b", "c", ""]])
    racks = {f"n{n}": names[n % len(names)] for n in range(3 + seed % 58)}
    sizes = rng.choice([[1], [1, 2, 6], [6, 24, 100]])
    copies = rng.choice([[3], [1], [1, 2, 3]])
    return racks, [(rng.choice(sizes), rng.choice(copies)) for _ in range(rng.randint(1, 12))]


def created(racks, topics):
    """Create the topics one after another."""
    wanted = []
    for topic_id, (partitions, copies) in enumerate(topics):
        new = [Wanted(topic_id, p, (), copies) for p in range(partitions)]
        wanted += moved(new, racks, [one.held for one in wanted])
    return wanted


def moved(wanted, racks, others=()):
    placed = balanced(wanted, sites(racks), others)
    return [one._replace(held=held) for one, held in zip(wanted, placed, strict=True)]


def gap(nodes, racks):
    count = Counter(nodes)
    return max(count[node] for node in racks) - min(count[node] for node in racks)


def assert_even(wanted, racks):
    topics = {one.topic_id for one in wanted}
    for scope in [wanted, *([one for one in wanted if one.topic_id == t] for t in topics)]:
        assert gap((one.held[0] for one in scope), racks) <= 1
        if not any(racks.values()):
            assert gap((node for one in scope for node in one.held), racks) <= 2
    sizes = Counter(rack or node for node, rack in racks.items())
    for one in wanted:
        assert len(set(one.held)) == len(one.held) == min(one.copies, len(racks))
        used = Counter(racks[node] or node for node in one.held)
        assert all(max(used.values()) <= used[r] + 1 for r in sizes if used[r] < sizes[r])


@pytest.mark.parametrize("seed", range(58))
def test_new_topics_are_even_in_themselves_and_together(seed):
    racks, topics = cluster(seed)
    wanted = created(racks, topics)
    assert_even(wanted, racks)
    assert wanted == created(dict(reversed(racks.items())), topics)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(58, 116))
def test_a_rebalance_evens_out_hashed_placements_once(seed):
    racks, topics = cluster(seed)
    unracked = dict.fromkeys([*racks, "gone"], "")
    hashed = [
        Wanted(topic_id, p, place(topic_id, p, sites(unracked), 3), copies)
        for topic_id, (partitions, copies) in enumerate(topics)
        for p in range(partitions)
    ]
    even = moved(hashed, racks)
    assert_even(even, racks)
    assert moved(even, racks) == even


@pytest.mark.long
@pytest.mark.parametrize("seed", range(116, 174))
def test_a_new_node_costs_at_most_twice_the_copies_that_it_needs(seed):
    racks, topics = cluster(seed)
    before = moved(created(racks, topics), racks)
    grown = {**racks, "new": racks["n0"]}
    after = moved(before, grown)
    assert_even(after, grown)
    copied = [set(new.held) - set(old.held) for old, new in zip(before, after, strict=True)]
    assert sum(map(len, copied)) <= 2 * sum("new" in nodes for nodes in copied)


def test_the_result_is_the_same_in_every_version():
    wanted = created({"n1": "a", "n2": "a", "n3": "b", "n4": ""}, [(3, 2), (2, 3), (1, 1)])
    assert [" ".join(one.held) for one in wanted] == [
        "n3 n1",
        "n4 n3",
        "n2 n4",
        "n1 n4 n3",
        "n2 n3 n4",
        "n1",
    ]


@pytest.mark.parametrize("seed", range(40))
def test_no_machine_gets_two_replicas_of_a_partition(seed):
    rng = Random(seed)
    machines = [f"{rng.choice('abc')}{number}" for number in range(rng.randint(1, 6))]
    where = named(" ".join(f"{one}.{n}" for one in machines for n in range(rng.randint(1, 4))))
    held = [tuple(rng.sample(sorted(where), min(3, len(where)))) for _ in range(24)]
    wanted = [Wanted(1, p, replicas, 3) for p, replicas in enumerate(held)]
    placed = balanced(wanted, where)
    for replicas in [*placed, *(place(1, p, where, 3) for p in range(24))]:
        assert len(replicas) == min(3, len(machines))
        assert len({where[node].machine for node in replicas}) == len(replicas)
        assert spread_test(where)(replicas)
    assert gap((replicas[0] for replicas in placed), where) <= 1
    again = [one._replace(held=replicas) for one, replicas in zip(wanted, placed, strict=True)]
    assert balanced(again, where) == placed
