"""Unsigned integers below 2**63 in base 128, least significant group first (LEB128)."""

from typing import TYPE_CHECKING, Final

from chronosdb.sched.errors import CorruptStateError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

VALUE_MAX: Final = (1 << 63) - 1
_SHIFT_MAX: Final = 56


def encode(values: Iterable[int]) -> bytes:
    """Encode integers as consecutive varints of 1 to 9 bytes each."""
    out = bytearray()
    for value in values:
        assert 0 <= value <= VALUE_MAX
        rest = value
        while rest >= 0x80:
            out.append(rest & 0x7F | 0x80)
            rest >>= 7
        out.append(rest)
    return bytes(out)


def decode(data: bytes) -> Iterator[int]:
    """Yield every varint in `data`.

    Raises:
        CorruptStateError: a value is truncated, too large, or not minimally encoded.
    """
    value = shift = 0
    for byte in data:
        value |= (byte & 0x7F) << shift
        if byte >= 0x80:
            shift += 7
            if shift > _SHIFT_MAX:
                raise CorruptStateError("a number in the stored state does not fit 63 bits")
            continue
        if shift and not byte:
            raise CorruptStateError(
                "the stored state is corrupt: a varint has a needless zero byte"
            )
        yield value
        value = shift = 0
    if shift:
        raise CorruptStateError("the stored state is truncated: it ends inside a number")
