"""Kafka's integer encodings, and a reader that checks every length against its input."""

import struct
from typing import Any, Final

from chronosdb.wire.errors import ProtocolError

INT16: Final = struct.Struct(">h")
INT32: Final = struct.Struct(">i")

#: Array items and tagged fields in one request. Bounds the time and memory that decoding takes.
MAX_ITEMS: Final = 65_536


def uvarint(value: int) -> bytes:
    """Encode a non-negative integer in groups of seven bits, lowest first."""
    if value <= 0x7F:
        return value.to_bytes()
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def read_uvarint(data: bytes, at: int) -> tuple[int, int]:
    """Return the unsigned varint at index `at` and the index after it, or raise ProtocolError."""
    value = shift = 0
    for byte in data[at : at + 10]:
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value, at + shift // 7
    raise ProtocolError("a variable-length integer is truncated or too long")


class Reader:
    """A position in one message. Every method raises ProtocolError on malformed input."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0
        self._items = 0

    def take(self, size: int) -> bytes:
        """Read `size` bytes."""
        start = self._at
        self._at += size
        if self._at > len(self._data):
            raise ProtocolError("the message is truncated")
        return self._data[start : self._at]

    def unpack(self, layout: struct.Struct) -> Any:
        """Read one fixed-width value."""
        at = self._at
        self._at = at + layout.size
        try:
            return layout.unpack_from(self._data, at)[0]
        except struct.error:
            raise ProtocolError("the message is truncated") from None

    def uvarint(self) -> int:
        """Read an unsigned variable-length integer."""
        at = self._at
        if at < len(self._data) and (value := self._data[at]) < 0x80:
            self._at = at + 1
        else:
            value, self._at = read_uvarint(self._data, at)
        return value

    def items(self, count: int) -> range:
        """Count the items of an array against the message's limit, and return their indices."""
        self._items += count
        if self._items > MAX_ITEMS:
            raise ProtocolError(f"the message has more than {MAX_ITEMS} items")
        return range(count)

    def skip_tagged_fields(self) -> None:
        """Skip the optional fields at the end of a structure."""
        if not (count := self.uvarint()):
            return
        for _ in self.items(count):
            self.uvarint()
            self.take(self.uvarint())
