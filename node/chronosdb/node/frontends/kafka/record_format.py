"""The parts of Kafka's record batch format (version 2) that producing and fetching share.

Varints in a record are zigzag-encoded: a length n is stored as 2n, and null (-1) as 1::

    record = length | attributes u8 | timestamp delta | offset delta | key | value | headers
    headers = count | (name | value)[count]          key, value, name = length | bytes
"""

import struct
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from chronosdb.node.frontends.kafka.primitives import read_uvarint, uvarint
from chronosdb.wire import kafka_headers
from chronosdb.wire.errors import ProtocolError

#: The record headers that ChronosDB interprets.
SCHEDULE_TS: Final = "chronos-schedule-ts"
DELAY_MS: Final = "chronos-delay-ms"
EVENT_ID: Final = "chronos-event-id"
INTERPRETED: Final = frozenset({SCHEDULE_TS, DELAY_MS, EVENT_ID})

#: Entries of an event's meta that preserve the parts of a record for which an event has no field.
TIMESTAMP: Final = kafka_headers.TIMESTAMP
NULL_VALUE: Final = kafka_headers.NULL_VALUE
EMPTY_KEY: Final = "kafka.empty_key"
#: The encoded headers, if a map cannot hold them because a name is repeated or reserved.
RAW_HEADERS: Final = "kafka.headers"
RESERVED: Final = frozenset({TIMESTAMP, NULL_VALUE, EMPTY_KEY, RAW_HEADERS})

MAGIC: Final = 2
#: Base offset, length of the rest, leader epoch, magic, and the CRC-32C of all that follows.
PREFIX: Final = struct.Struct(">qiibI")
#: The bytes of the prefix that its length field does not count.
UNCOUNTED_BYTES: Final = 12
HEADER: Final = struct.Struct(">hiqqqhii")

#: The name and value of a record header.
Header: TypeAlias = tuple[bytes, bytes | None]


class BatchHeader(NamedTuple):
    """The fields of `HEADER`."""

    attributes: int
    last_offset_delta: int
    base_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    records: int

    @property
    def is_transactional(self) -> bool:
        """Whether the batch belongs to a transaction."""
        return bool(self.attributes & 0x10)


def read_headers(data: bytes) -> tuple[dict[str, Any], int]:
    """Decode a record's headers; return the last value of each name, and the number of headers.

    Values are text if they are valid UTF-8. Raises ProtocolError if the encoding is malformed.
    """
    headers: dict[str, Any] = {}
    try:
        count = data[0]
        at = 1
        if count >= 0x80:
            count, at = read_uvarint(data, 0)
        signs = remaining = count
        while remaining > 0:
            remaining -= 2
            size = data[at]
            start = at + 1
            if size >= 0x80:
                size, start = read_uvarint(data, at)
            signs |= size
            at = start + size // 2
            name = data[start:at].decode()
            size = data[at]
            start = at + 1
            if size >= 0x80:
                size, start = read_uvarint(data, at)
            at = start + size // 2
            if size == 1:
                headers[name] = None
                continue
            signs |= size
            try:
                headers[name] = data[start:at].decode()
            except UnicodeError:
                headers[name] = data[start:at]
    except IndexError, UnicodeError:
        raise ProtocolError("a header is truncated, or its name is not UTF-8") from None
    if signs & 1 or at != len(data):
        raise ProtocolError("the lengths of the headers do not match the record")
    return headers, count >> 1


def split_headers(data: bytes) -> list[Header]:
    """Decode, in order, the headers of a record that `read_headers` has accepted."""
    headers: list[Header] = []
    _, at = read_uvarint(data, 0)
    while at < len(data):
        size, start = read_uvarint(data, at)
        at = start + size // 2
        name = data[start:at]
        size, start = read_uvarint(data, at)
        at = start + size // 2
        headers.append((name, None if size == 1 else data[start:at]))
    return headers


def join_headers(headers: Sequence[Header]) -> bytes:
    """Encode a record's headers."""
    parts = [uvarint(2 * len(headers))]
    for name, value in headers:
        parts += uvarint(2 * len(name)), name
        parts += [uvarint(1)] if value is None else [uvarint(2 * len(value)), value]
    return b"".join(parts)
