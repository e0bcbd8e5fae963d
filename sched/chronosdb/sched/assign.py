"""Balanced, sticky assignment of partitions to the members of an ordered group."""

from itertools import repeat
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def assign(
    partitions: Sequence[int], members: Sequence[str], current: Mapping[int, str]
) -> dict[int, str]:
    """Assign every partition to a member.

    Shares differ by at most one, as few partitions as possible move, and the result does not depend
    on the order of the inputs.

    Args:
        partitions: distinct partition numbers.
        members: distinct member names. If there are none, the result is empty.
        current: the previous assignment. Unknown partitions and members are ignored.
    """
    assert len(set(partitions)) == len(partitions)
    assert len(set(members)) == len(members)
    kept: dict[str, list[int]] = {member: [] for member in sorted(members)}
    if not kept:
        return {}
    for partition in sorted(partitions):
        if current.get(partition) in kept:
            kept[current[partition]].append(partition)
    assigned: dict[int, str] = {}
    vacancies: list[str] = []
    for member, share in _shares(kept, len(partitions)):
        assigned.update(zip(kept[member][:share], repeat(member), strict=False))
        vacancies += [member] * (share - len(kept[member]))
    unassigned = [partition for partition in sorted(partitions) if partition not in assigned]
    return assigned | dict(zip(unassigned, vacancies, strict=True))


def _shares(kept: Mapping[str, Sequence[int]], partitions: int) -> list[tuple[str, int]]:
    """Return each member's partition count. The remainder goes to the members that hold most."""
    least, one_more = divmod(partitions, len(kept))
    by_holding = sorted(kept, key=lambda member: (-len(kept[member]), member))
    return [(member, least + (rank < one_more)) for rank, member in enumerate(by_holding)]
