"""Reduces nodes to machines. Every quorum and every comparison with peers uses this (guarantee I32)."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final, TypeAlias

#: The machine of each node. A node that is not listed is a machine by itself.
MachineOf: TypeAlias = Mapping[str, str]

SEPARATE: Final[MachineOf] = MappingProxyType({})


def by_machine(nodes: Iterable[str], machine_of: MachineOf) -> dict[str, list[str]]:
    """Group nodes by their machines, keeping their order."""
    groups: dict[str, list[str]] = {}
    for node in nodes:
        groups.setdefault(machine_of.get(node, node), []).append(node)
    return groups


def machine_count(nodes: Iterable[str], machine_of: MachineOf) -> int:
    """Count the machines on which some nodes run."""
    return len(by_machine(nodes, machine_of))
