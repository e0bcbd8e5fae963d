"""A Bloom filter of a partition's key hashes, which rules out most keys without a read."""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

#: A filter has a byte for each entry of its capacity. When full, it lets 3 % of other keys pass.
_CAPACITY_MIN: Final = 1024
_BYTES_MAX: Final = 1024 * 1024
#: Up to here a loop is faster than numpy.
_FEW: Final = 16
#: Mixes a 32-bit hash without exceeding 64 bits.
_MULTIPLIER: Final = 0x9E37_79B1


class KeyFilter:
    """A filter for twice as many as `entries`. Each hash sets four bits of one word."""

    def __init__(self, entries: int) -> None:
        #: How many more hashes it takes until a new filter is worth building.
        self.room = max(_CAPACITY_MIN, 2 * entries)
        #: Whether it has all the hashes from before it was created.
        self.is_complete = False
        self._array = np.zeros(min(self.room, _BYTES_MAX) // 8, np.uint64)
        self._words = self._array.data

    def add(self, hashes: Sequence[int] | NDArray[np.uint32]) -> None:
        """Add 32-bit hashes."""
        self.room -= len(hashes)
        if len(hashes) <= _FEW:
            for one in map(int, hashes):
                self._words[one % len(self._words)] |= _bits(one)
        else:
            wide = np.array(hashes, np.uint64)
            np.bitwise_or.at(self._array, (wide % len(self._words)).astype(np.intp), _bits(wide))

    def lacks(self, hashed: int) -> bool:
        """Tell whether a hash is certainly absent."""
        return self.is_complete and bool(_bits(hashed) & ~self._words[hashed % len(self._words)])


def _bits(hashed: Any) -> Any:
    """Return the bits of a hash, or those of each hash of an array."""
    mixed = hashed * _MULTIPLIER >> 20
    return (
        1 << (mixed & 63)
        | 1 << (mixed >> 6 & 63)
        | 1 << (mixed >> 12 & 63)
        | 1 << (mixed >> 18 & 63)
    )
