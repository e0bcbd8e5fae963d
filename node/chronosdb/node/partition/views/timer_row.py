"""The compact encoding in which timers are saved to the key-value store.

A batch of timers is two arrays: due times and event offsets. Each array holds differences from its
minimum, in the narrowest integer type that fits. A timer then typically takes 6 to 8 bytes instead of
16. Size matters because LevelDB compaction rewrites each value about ten times.
"""

import struct
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.stored.due import Due, Int64s, joined

#: Count, earliest due time, lowest offset, bytes per due time, bytes per offset.
_HEAD: Final = struct.Struct("<IqqBB")
_HEADS: Final = np.dtype("<u4,<i8,<i8,u1,u1")
#: Rows of at least this mean size are decoded faster one by one.
_LONG_BYTES: Final = 512
#: What decoding raises for a value that `packed` cannot have made.
MALFORMED: Final = (struct.error, IndexError, TypeError, ValueError)
#: Bytes per delta, and the exclusive upper bound of that width.
_WIDTHS: Final = ((1, 1 << 8), (2, 1 << 16), (4, 1 << 32), (8, 1 << 64))


def packed(due: Due) -> bytes:
    """Encode one or more timers as one value for the key-value store, keeping their order."""
    return next(packed_each(due, np.array([0, due.size])))


def packed_each(due: Due, edges: Int64s) -> Iterator[bytes]:
    """Encode the timers between each two consecutive indices of `edges` as one value."""
    firsts_ms, times = _differences(due.due_ms, edges)
    lowests, offsets = _differences(due.offsets, edges)
    for (start, stop), first_ms, lowest in zip(
        pairwise(edges.tolist()), firsts_ms, lowests, strict=True
    ):
        head = _HEAD.pack(stop - start, first_ms, lowest, times.itemsize, offsets.itemsize)
        yield head + times[start:stop].tobytes() + offsets[start:stop].tobytes()


def unpacked(row: bytes) -> Due:
    """Decode a stored batch of timers into due times and offsets."""
    size, first_ms, lowest, time_bytes, offset_bytes = _HEAD.unpack_from(row)
    times = np.frombuffer(row, f"<u{time_bytes}", size, _HEAD.size)
    offsets = np.frombuffer(row, f"<u{offset_bytes}", size, _HEAD.size + times.nbytes)
    return Due(times.astype(np.int64) + first_ms, offsets.astype(np.int64) + lowest)


def unpacked_each(rows: Sequence[bytes]) -> tuple[Due, Int64s]:
    """Decode many stored batches into one. Also return the number of timers that each has."""
    lengths = np.fromiter(map(len, rows), np.int64, len(rows))
    if lengths.sum() >= _LONG_BYTES * len(rows):
        parts = list(map(unpacked, rows))
        return joined(parts), np.array([part.size for part in parts], np.int64)
    raw = b"".join([*rows, bytes(8)])
    starts = lengths.cumsum() - lengths
    heads = _at_every_byte(raw, _HEADS)[starts]
    counts, firsts_ms, lowests, time_bytes, offset_bytes = (
        heads[name].astype(np.int64) for name in heads.dtype.names or ()
    )
    if (_HEAD.size + counts * (time_bytes + offset_bytes) != lengths).any():
        raise ValueError("a row's length does not match its header")
    ranks = np.arange(counts.sum()) - (counts.cumsum() - counts).repeat(counts)
    words = _at_every_byte(raw, np.dtype("<i8"))

    def column(begins: Int64s, widths: Int64s, bases: Int64s) -> Int64s:
        widths = widths.repeat(counts)
        values: Int64s = words[begins.repeat(counts) + ranks * widths]
        return (values & ~(-256 << 8 * (widths - 1))) + bases.repeat(counts)

    due_ms = column(starts + _HEAD.size, time_bytes, firsts_ms)
    offsets = column(starts + _HEAD.size + counts * time_bytes, offset_bytes, lowests)
    return Due(due_ms, offsets), counts


def _at_every_byte(raw: bytes, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return an array whose element i is the value that begins at byte i, without copying."""
    return np.ndarray(len(raw) - dtype.itemsize + 1, dtype, raw, strides=(1,))


def _differences(column: Int64s, edges: Int64s) -> tuple[list[int], NDArray[np.unsignedinteger]]:
    """Return the minimum of each part of a column, and each value's distance from it mod 2**64."""
    lowest = np.minimum.reduceat(column, edges[:-1])
    differences = (column - lowest.repeat(edges[1:] - edges[:-1])).view(np.uint64)
    highest = int(differences.max())
    width = next(width for width, end in _WIDTHS if highest < end)
    return lowest.tolist(), differences.astype(f"<u{width}")
