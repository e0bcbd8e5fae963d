"""Compact storage of sets of integers, used to list the events in an ack.

Each run of consecutive integers is stored as one half-open (start, stop) range.
"""

from array import array
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import TypeAlias

from chronosdb.wire.checked_column import checked_column

Run: TypeAlias = tuple[int, int]


def runs_of(positions: Sequence[int]) -> list[Run]:
    """Compress integers into half-open ranges: [1, 2, 3, 7] becomes [(1, 4), (7, 8)].

    The input need not be sorted.
    """
    if not positions:
        return []
    first = positions[0]
    if positions == list(range(first, first + len(positions))):
        return [(first, first + len(positions))]  # Fast path for consecutive positions.
    return merged((position, position + 1) for position in positions)


def merged(runs: Iterable[Run]) -> list[Run]:
    """Sort (start, stop) ranges, and merge those that overlap or touch."""
    result: list[Run] = []
    for start, stop in sorted(runs):
        if result and start <= result[-1][1]:
            result[-1] = (result[-1][0], max(stop, result[-1][1]))
        else:
            result.append((start, stop))
    return result


def encode_runs(runs: Iterable[Sequence[int]]) -> memoryview:
    """Encode (start, stop) ranges, with any further columns, as little-endian int64."""
    return memoryview(array("q", chain.from_iterable(runs)).tobytes())


def decode_runs(raw: memoryview) -> list[Run]:
    """Decode (start, stop) ranges; raise ProtocolError unless the bytes are pairs of int64."""
    flat = checked_column("runs", raw, len(raw) // 16 * 2).tolist()
    return list(zip(flat[0::2], flat[1::2], strict=True))
