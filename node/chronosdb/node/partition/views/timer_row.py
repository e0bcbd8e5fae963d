"""The compact encoding in which timers are saved to the key-value store.

A batch of timers is two arrays: due times and event offsets. Each array holds differences from its
minimum, in the narrowest integer type that fits. A timer then typically takes 6 bytes instead of
16. Size matters because LevelDB compaction rewrites each value about ten times.
"""

from __future__ import annotations

import struct
from typing import Final

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.stored.due import Due, Int64s

#: Count, earliest due time, lowest offset, bytes per due time, bytes per offset.
_HEAD: Final = struct.Struct("<IqqBB")
#: Bytes per delta, and the exclusive upper bound of that width.
_WIDTHS: Final = ((1, 1 << 8), (2, 1 << 16), (4, 1 << 32), (8, 1 << 64))


def packed(due: Due) -> bytes:
    """Encode one or more timers as one value for the key-value store, keeping their order."""
    first_ms, times = _differences(due.due_ms)
    lowest, offsets = _differences(due.offsets)
    head = _HEAD.pack(due.size, first_ms, lowest, times.itemsize, offsets.itemsize)
    return head + times.tobytes() + offsets.tobytes()


def unpacked(row: bytes) -> Due:
    """Decode a stored batch of timers into due times and offsets."""
    size, first_ms, lowest, time_bytes, offset_bytes = _HEAD.unpack_from(row)
    times = np.frombuffer(row, f"<u{time_bytes}", size, _HEAD.size)
    offsets = np.frombuffer(row, f"<u{offset_bytes}", size, _HEAD.size + times.nbytes)
    return Due(times.astype(np.int64) + first_ms, offsets.astype(np.int64) + lowest)


def count(row: bytes) -> int:
    """Return the number of timers in a stored batch, without decoding it."""
    size: int = _HEAD.unpack_from(row)[0]
    return size


def _differences(column: Int64s) -> tuple[int, NDArray[np.unsignedinteger]]:
    """Return a column's minimum and each value's distance from it, modulo 2**64."""
    lowest = column.min()
    differences = (column - lowest).view(np.uint64)
    highest = int(differences.max())
    width = next(width for width, end in _WIDTHS if highest < end)
    return int(lowest), differences.astype(f"<u{width}")
