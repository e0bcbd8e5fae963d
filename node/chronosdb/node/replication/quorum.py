"""Quorum rules for commits and ISR changes (no I/O).

A record is committed once a majority of the in-sync replicas (ISR), including the leader, has
synced it. An election hears from enough of the ISR to intersect every majority. While an ISR change
is pending, the next election may use either set, so a commit needs a majority of both.

While a replica moves within a machine, that machine has two nodes in the ISR. A commit then needs a
majority of the ISR's machines as well (guarantee I32). It still needs the majority of the nodes,
because that is the one which elections intersect, in every version.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import repeat
from typing import Final

from chronosdb.raft.machine.by_machine import SEPARATE, MachineOf, by_machine, machine_count

#: The default replication factor in a cluster with at least this many machines.
DEFAULT_REPLICATION: Final = 3


def quorum(size: int) -> int:
    """Return the number of replicas that a commit needs in an ISR of `size`."""
    return size // 2 + 1


def default_min_insync(replication: int) -> int:
    """Return the default minimum ISR size: a majority, or 1 with at most two replicas."""
    return 1 if replication <= 2 else replication // 2 + 1


def falls_short(isrs: Sequence[Collection[str]], min_insync: int) -> bool:
    """Return whether a quorum is fewer disks than `min_insync`, although the ISR has more."""
    return any(quorum(len(isr)) < min(min_insync, len(isr)) for isr in isrs)


def fewest_machines(min_insync: int, replicas: Collection[str], machine_of: MachineOf) -> int:
    """Return how many machines an ISR must keep: `min_insync`, unless `replicas` are on fewer."""
    return min(min_insync, machine_count(replicas, machine_of))


def meets_every_quorum(isr: Collection[str], nodes: Collection[str], machine_of: MachineOf) -> bool:
    """Return whether the replicas on `nodes` are enough for an election.

    They must intersect every majority of the ISR's nodes, and of its machines.
    """
    machines = by_machine(isr, machine_of).values()
    absent_nodes = sum(node not in nodes for node in isr)
    absent_machines = sum(all(node not in nodes for node in machine) for machine in machines)
    return absent_nodes < quorum(len(isr)) and absent_machines < quorum(len(machines))


def watermark(
    isrs: Sequence[Collection[str]],
    synced: Mapping[str, int],
    leader: str,
    machine_of: MachineOf = SEPARATE,
) -> int:
    """Return the highest LSN synced by the leader and a quorum of each ISR, current or proposed."""
    lsn = synced.get(leader, 0)
    for isr in isrs:
        lsn = min(lsn, _reached(isr, synced, machine_of))
    return lsn


def fully_replicated_lsn(isrs: Sequence[Collection[str]], synced: Mapping[str, int]) -> int:
    """Return the highest LSN that every in-sync replica has synced."""
    return min(synced.get(node, 0) for isr in isrs for node in isr)


def holds(
    isr: Collection[str], synced: Mapping[str, int], lsn: int, machine_of: MachineOf = SEPARATE
) -> bool:
    """Return whether a quorum of `isr` has synced everything below `lsn`."""
    return _reached(isr, synced, machine_of) >= lsn


def has_quorum(
    isr: Collection[str], nodes: Collection[str], machine_of: MachineOf = SEPARATE
) -> bool:
    """Return whether the replicas on `nodes` are enough to commit."""
    return holds(isr, dict.fromkeys(nodes, 1), 1, machine_of)


def shrunk(
    isr: Sequence[str],
    lagging: Sequence[str],
    synced: Mapping[str, int],
    high_watermark: int,
    min_insync: int,
    *,
    machine_of: MachineOf = SEPARATE,
    min_machines: int = 1,
) -> tuple[str, ...]:
    """Remove as many `lagging` replicas from the ISR as is safe, in the order given.

    At least `min_insync` must remain, and a quorum of them must hold all committed records. A
    machine's last replica goes only if `min_machines` remain.
    """
    kept = tuple(isr)
    for node in lagging:
        rest = tuple(other for other in kept if other != node)
        is_spread = machine_count(rest, machine_of) >= fewest_machines(
            min_machines, kept, machine_of
        )
        is_enough = is_spread and len(rest) >= max(1, min_insync)
        if is_enough and holds(rest, synced, high_watermark, machine_of):
            kept = rest
    return kept


def grown(
    isr: Sequence[str],
    replicas: Sequence[str],
    caught_up: Collection[str],
    synced: Mapping[str, int],
    high_watermark: int,
    *,
    machine_of: MachineOf = SEPARATE,
) -> tuple[str, ...]:
    """Add at most one caught-up replica to the ISR, keeping the order of `replicas`."""
    for node in replicas:
        if node not in isr and node in caught_up and synced.get(node, 0) >= high_watermark:
            larger = tuple(replica for replica in replicas if replica in isr or replica == node)
            if len(larger) == len(isr) + 1 and holds(larger, synced, high_watermark, machine_of):
                return larger
    return tuple(isr)


def _reached(isr: Collection[str], synced: Mapping[str, int], machine_of: MachineOf) -> int:
    """Return the highest LSN that a quorum of `isr` has synced."""
    ends = sorted(map(synced.get, isr, repeat(0)), reverse=True)
    lsn = ends[quorum(len(ends)) - 1]
    if not machine_of:
        return lsn
    machines = by_machine(isr, machine_of).values()
    furthest = sorted((max(map(synced.get, nodes, repeat(0))) for nodes in machines), reverse=True)
    return min(lsn, furthest[quorum(len(furthest)) - 1])
