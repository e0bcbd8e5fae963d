"""Quorum rules for commits and ISR changes (no I/O).

A record is committed once a majority of the in-sync replicas (ISR), including the leader, has
synced it. An election hears from enough of the ISR to intersect every majority. While an ISR change
is pending, the next election may use either set, so a commit needs a majority of both.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import repeat


def quorum(size: int) -> int:
    """Return the number of replicas that a commit needs in an ISR of `size`."""
    return size // 2 + 1


def default_min_insync(replication: int) -> int:
    """Return the default minimum ISR size: a majority, or 1 with at most two replicas."""
    return 1 if replication <= 2 else replication // 2 + 1


def watermark(isrs: Sequence[Collection[str]], synced: Mapping[str, int], leader: str) -> int:
    """Return the highest LSN synced by the leader and a quorum of each ISR, current or proposed."""
    lsn = synced.get(leader, 0)
    for isr in isrs:
        lsn = min(lsn, _reached(isr, synced))
    return lsn


def fully_replicated_lsn(isrs: Sequence[Collection[str]], synced: Mapping[str, int]) -> int:
    """Return the highest LSN that every in-sync replica has synced."""
    return min(synced.get(node, 0) for isr in isrs for node in isr)


def holds(isr: Collection[str], synced: Mapping[str, int], lsn: int) -> bool:
    """Return whether a quorum of `isr` has synced everything below `lsn`."""
    return _reached(isr, synced) >= lsn


def shrunk(
    isr: Sequence[str],
    lagging: Sequence[str],
    synced: Mapping[str, int],
    high_watermark: int,
    min_insync: int,
) -> tuple[str, ...]:
    """Remove as many `lagging` replicas from the ISR as is safe, in the order given.

    At least `min_insync` must remain, and a quorum of them must hold all committed records.
    """
    kept = tuple(isr)
    for node in lagging:
        rest = tuple(other for other in kept if other != node)
        if len(rest) >= max(1, min_insync) and holds(rest, synced, high_watermark):
            kept = rest
    return kept


def grown(
    isr: Sequence[str],
    replicas: Sequence[str],
    caught_up: Collection[str],
    synced: Mapping[str, int],
    high_watermark: int,
) -> tuple[str, ...]:
    """Add at most one caught-up replica to the ISR, keeping the order of `replicas`."""
    for node in replicas:
        if node not in isr and node in caught_up and synced.get(node, 0) >= high_watermark:
            larger = tuple(replica for replica in replicas if replica in isr or replica == node)
            if len(larger) == len(isr) + 1 and holds(larger, synced, high_watermark):
                return larger
    return tuple(isr)


def _reached(isr: Collection[str], synced: Mapping[str, int]) -> int:
    """Return the highest LSN that a quorum of `isr` has synced."""
    ends = sorted(map(synced.get, isr, repeat(0)), reverse=True)
    return ends[quorum(len(ends)) - 1]
