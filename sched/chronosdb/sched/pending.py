"""A compressed set of event offsets. This is the only module that uses pyroaring.

Encoding, version 1: the byte 1, zlib's CRC-32 of the bitmap as little-endian u32, then the roaring
bitmap in its portable 64-bit format. The checksum protects the C decoder from corrupt input.
"""

import struct
import zlib
from array import array
from itertools import islice
from typing import TYPE_CHECKING, Final

import numpy as np
from pyroaring import BitMap64

from chronosdb.sched.errors import CorruptStateError

if TYPE_CHECKING:
    from numpy.typing import NDArray

VERSION: Final = 1
OFFSET_MAX: Final = (1 << 63) - 1

_INT64: Final = np.dtype(np.int64)
_HEADER: Final = struct.Struct("<BI")
# Overhead per bitmap container: its header and tree node.
_CONTAINER_BYTES: Final = 64
# Up to this many offsets are handled one by one. A bitmap operation traverses the whole
# set, which takes milliseconds when it is spread sparsely over billions of offsets.
_FEW: Final = 64


class PendingSet:
    """A compressed set of offsets with batch operations."""

    __slots__ = ("_bitmap",)

    def __init__(self) -> None:
        self._bitmap = BitMap64()

    def __len__(self) -> int:
        return len(self._bitmap)

    def __contains__(self, offset: int) -> bool:
        return offset in self._bitmap

    @property
    def nbytes(self) -> int:
        """The approximate memory used by the bitmap, in bytes. Tests check that it stays small."""
        sizes = self._bitmap.get_statistics()
        contents = (
            sizes["n_bytes_array_containers"]
            + sizes["n_bytes_run_containers"]
            + sizes["n_bytes_bitset_containers"]
        )
        return contents + _CONTAINER_BYTES * sizes["n_containers"]

    def min(self) -> int | None:
        """Return the lowest offset."""
        return int(self._bitmap.min()) if self._bitmap else None

    def copy(self) -> PendingSet:
        """Return an independent copy."""
        other = PendingSet()
        other._bitmap = self._bitmap.copy()
        return other

    def max(self) -> int | None:
        """Return the highest offset."""
        return int(self._bitmap.max()) if self._bitmap else None

    def count_below(self, offset: int) -> int:
        """Count the offsets that are lower than `offset`."""
        return int(self._bitmap.rank(offset - 1)) if offset else 0

    def add_range(self, start: int, stop: int) -> None:
        """Add the offsets in `[start, stop)`."""
        assert 0 <= start <= stop <= OFFSET_MAX
        self._bitmap.add_range(start, stop)

    def add_many(self, offsets: NDArray[np.int64]) -> None:
        """Add offsets, ignoring those already present."""
        assert offsets.dtype == _INT64
        if len(offsets) <= _FEW:
            for offset in offsets.tolist():
                self._bitmap.add(offset)
        else:
            self._bitmap |= _bitmap_of(offsets)

    def discard_many(self, offsets: NDArray[np.int64]) -> int:
        """Remove offsets, and return how many of them were present."""
        bitmap = self._bitmap
        count = 0
        assert offsets.dtype == _INT64
        if len(offsets) > _FEW:
            count = len(bitmap)
            bitmap -= _bitmap_of(offsets)
            return count - len(bitmap)
        for offset in offsets.tolist():
            if offset >= 0 and offset in bitmap:
                bitmap.discard(offset)
                count += 1
        return count

    def add_all(self, others: PendingSet) -> None:
        """Add all offsets that are in `others`."""
        self._bitmap |= others._bitmap

    def discard_all(self, others: PendingSet) -> None:
        """Remove all offsets that are in `others`."""
        self._bitmap -= others._bitmap

    def keep_all(self, others: PendingSet) -> None:
        """Keep only the offsets that are also in `others`."""
        self._bitmap &= others._bitmap

    def filter(self, offsets: NDArray[np.int64]) -> NDArray[np.bool_] | None:
        """Return a mask of the `offsets` that are in the set, or None if all of them are."""
        assert offsets.dtype == _INT64
        if len(offsets) <= _FEW:
            present = [offset >= 0 and offset in self._bitmap for offset in offsets.tolist()]
            return np.array(present) if False in present else None
        start = offsets.item(offsets.argmin())
        stop = offsets.item(offsets.argmax()) + 1
        if start >= 0 and self.count_between(start, stop) == stop - start:
            return None
        requested = _bitmap_of(np.sort(offsets))  # A bitmap is built faster in order.
        found = self._bitmap & requested
        if len(found) == len(requested):
            return None
        # `np.isin` would sort both arrays again if the offsets are sparse.
        ordered = _offsets_of(found)
        if not len(ordered):
            return np.zeros(len(offsets), np.bool_)
        is_found: NDArray[np.bool_] = ordered[ordered[:-1].searchsorted(offsets)] == offsets
        return is_found

    def first_from(self, start: int) -> int:
        """Return the first offset from `start` on. There must be one."""
        first: int = self._bitmap.next_set_bit(start)
        return first

    def nth(self, n: int) -> int:
        """Return the offset that has `n` lower ones. There must be one."""
        offset: int = self._bitmap[n]
        return offset

    def following(self, start: int, count: int) -> list[int]:
        """Return the first `count` offsets from `start` on."""
        return list(islice(self._bitmap.iter_equal_or_larger(start), count))

    def between(self, start: int, stop: int) -> PendingSet:
        """Return a new set with the offsets in `[start, stop)`."""
        assert 0 <= start <= stop <= OFFSET_MAX
        part = PendingSet()
        part._bitmap.add_range(start, stop)
        part._bitmap &= self._bitmap
        return part

    def mask(self, offsets: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return for each of `offsets` whether it is in the set."""
        found = self.filter(offsets) if self else np.zeros(len(offsets), np.bool_)
        return np.ones(len(offsets), np.bool_) if found is None else found

    def count_between(self, start: int, stop: int) -> int:
        """Count the offsets in `[start, stop)`."""
        return int(self._bitmap.range_cardinality(start, stop))

    def to_array(self) -> NDArray[np.int64]:
        """Return the offsets in ascending order."""
        return _offsets_of(self._bitmap)

    def to_bytes(self) -> bytes:
        """Encode the set in the format given in the module docstring."""
        self._bitmap.run_optimize()
        body: bytes = self._bitmap.serialize()
        return _HEADER.pack(VERSION, zlib.crc32(body)) + body

    @classmethod
    def from_bytes(cls, data: bytes) -> PendingSet:
        """Decode a set. Raises CorruptStateError for invalid bytes or another version."""
        if len(data) <= _HEADER.size or data[0] != VERSION:
            raise CorruptStateError(
                f"cannot read the stored set of pending event offsets: expected format "
                f"version {VERSION}, but the data begins with {data[:8]!r}"
            )
        _, checksum = _HEADER.unpack_from(data)
        body = data[_HEADER.size :]
        if zlib.crc32(body) != checksum:
            raise CorruptStateError("the stored set of pending event offsets has a wrong checksum")
        pending = cls()
        try:
            pending._bitmap = BitMap64.deserialize(body)
        except ValueError as error:
            raise CorruptStateError(
                "a stored set of pending offsets is corrupt: not a bitmap"
            ) from error
        return pending


def _bitmap_of(offsets: NDArray[np.int64]) -> BitMap64:
    assert offsets.dtype == np.int64
    # An array.array of this type is the one input that pyroaring reads without a loop in Python;
    # a negative offset turns into one above OFFSET_MAX, which no set ever holds.
    return BitMap64(array("Q", offsets.tobytes()))


def _offsets_of(bitmap: BitMap64) -> NDArray[np.int64]:
    return np.frombuffer(bitmap.to_array(), dtype=np.int64)
