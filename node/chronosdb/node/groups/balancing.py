"""Partition assignment for groups whose members cannot all reach every leader (no I/O).

A member subscribes at every node that leads partitions of its topic. If it stays absent from one
node, that node's partitions go to the members that did subscribe there.
"""

from collections.abc import Collection, Mapping, Sequence

from chronosdb.sched import assign


def balance_partitions(
    leaders: Sequence[str],
    members: Collection[str],
    current: Mapping[int, str],
    missing: Mapping[str, Collection[str]],
) -> dict[int, str]:
    """Return the owner of each partition, moving as few partitions as possible.

    Partitions reachable by the same set of members are spread evenly over that set. Partitions that
    no member reaches are spread over all members. The result is deterministic, and passing it back
    as `current` returns it unchanged.

    Args:
        leaders: the leader of each partition.
        members: the group's distinct members; if empty, nothing is assigned.
        current: the assignment so far.
        missing: per node, the members that did not subscribe there within the grace period.
    """
    by_reach: dict[frozenset[str], list[int]] = {}
    all_members = frozenset(members)
    for partition, leader in enumerate(leaders):
        reach = all_members.difference(missing.get(leader, ())) or all_members
        by_reach.setdefault(reach, []).append(partition)
    owners: dict[int, str] = {}
    for reach, partitions in by_reach.items():
        owners |= assign(partitions, sorted(reach), current)
    return owners
