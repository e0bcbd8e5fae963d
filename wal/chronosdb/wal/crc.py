"""CRC-32C checksums.

crcmod is the reference. google-crc32c is at least 20 times faster, and is used if it matches the
reference on the test vectors.
"""

from collections.abc import Callable, Iterable
from importlib import import_module
from typing import Protocol

from crcmod.predefined import mkPredefinedCrcFun

_VECTORS = (b"", b"\0" * 32, b"\xff" * 32, b"123456789", bytes(range(256)) * 17)


class Checksum(Protocol):
    """An incremental checksum function."""

    def __call__(self, data: bytes, crc: int = 0, /) -> int:
        """Return the CRC-32C of `data`, given the `crc` of the preceding bytes."""


definition: Checksum = mkPredefinedCrcFun("crc-32c")


def agrees(candidate: Checksum) -> bool:
    """Return whether `candidate` matches the reference implementation on the test vectors."""
    return all(
        candidate(data, seed) == definition(data, seed)
        for data in _VECTORS
        for seed in (0, 0xE3069283, 0xFFFFFFFF)
    )


def accelerated() -> Checksum | None:
    """Return google-crc32c's C implementation, or None if it is not installed."""
    try:
        extend = import_module("google_crc32c.cext").extend
    except ImportError:
        return None

    def checksum(data: bytes, crc: int = 0, /) -> int:
        result: int = extend(crc, data)
        return result

    return checksum


def choose(candidate: Checksum | None) -> Checksum:
    """Return the CRC function `candidate` if it is present and correct, else crcmod's."""
    return candidate if candidate is not None and agrees(candidate) else definition


crc32c = choose(accelerated())
_native = None if crc32c is definition else import_module("google_crc32c.cext")
#: Two forms of `crc32c` that cost no call of a Python function: of new bytes, and after a `crc`.
crc32c_of: Callable[[bytes], int] = _native.value if _native else definition
extend: Callable[[int, bytes], int] = (
    _native.extend if _native else lambda crc, data: definition(data, crc)
)


def crc32c_each(pieces: Iterable[bytes]) -> list[int]:
    """Return the CRC-32C of each byte string, avoiding per-item Python call overhead."""
    return list(map(crc32c_of, pieces))
