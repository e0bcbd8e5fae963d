"""The conversion of fired events into a Kafka record batch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec

from chronosdb.client.meta import decode_meta
from chronosdb.node.api.fired_log import FiredEvents
from chronosdb.node.frontends.kafka.primitives import uvarint
from chronosdb.node.frontends.kafka.record_format import (
    EMPTY_KEY,
    EVENT_ID,
    HEADER,
    MAGIC,
    NULL_VALUE,
    PREFIX,
    RAW_HEADERS,
    RESERVED,
    TIMESTAMP,
    UNCOUNTED_BYTES,
    BatchHeader,
    read_headers,
)
from chronosdb.wal.crc import crc32c
from chronosdb.wire import EventBatch
from chronosdb.wire.errors import ProtocolError
from chronosdb.wire.limits import MAX_TIME_MS

#: The output of one step, which bounds how long timers wait for the event loop.
_STEP_BYTES: Final = 128 * 1024


class _Varints(dict[int, bytes]):
    """The zigzag varint of any number; small ones are precomputed."""

    def __missing__(self, value: int) -> bytes:
        return uvarint((value << 1) ^ (value >> 63))


class _Names(dict[str, bytes]):
    """Encoded header names, which repeat from record to record."""

    def __missing__(self, name: str) -> bytes:
        self[name] = field = _field(name)
        return field


_VARINT: Final = _Varints()
_VARINT.update({n: _VARINT[n] for n in range(-8192, 8192)})
_NULL: Final = _VARINT[-1]


class RecordEncoder:
    """Encodes as many events as fit into a batch of `limit` bytes, and at least one.

    Hidden events leave gaps in the offsets, as compaction does in Kafka.
    """

    def __init__(self, events: FiredEvents, limit: int) -> None:
        self._events = events
        self._room = limit - PREFIX.size - HEADER.size
        self._parts: list[bytes] = []
        self._timestamps: list[int] = []
        self._names = _Names()
        #: The number of positions that the batch covers.
        self.positions = len(events.due_ms)

    @property
    def count(self) -> int:
        """The number of records in the batch."""
        return len(self._timestamps)

    def steps(self) -> Iterator[None]:
        """Encode the records, pausing between steps."""
        parts, room = self._parts, self._room
        pause_at = room - _STEP_BYTES
        for first, batch, rows in self._events.runs:
            ends = batch.body_ends
            for index, row in enumerate(rows, first):
                record = self._record(index, batch, row, ends[row + 1])
                length = _VARINT[len(record)]
                room -= len(length) + len(record)
                if room < 0 and parts:
                    self.positions = index
                    self._timestamps.pop()
                    return
                parts += length, record
                if room < pause_at:
                    pause_at = room - _STEP_BYTES
                    yield

    def batch(self) -> bytes:
        """Return the batch. It names no leader epoch, because offsets never change."""
        times = self._timestamps or [-1]
        header = BatchHeader(0, self.positions - 1, times[0], max(times), -1, -1, -1, self.count)
        body = b"".join([HEADER.pack(*header), *self._parts])
        length = PREFIX.size - UNCOUNTED_BYTES + len(body)
        return PREFIX.pack(self._events.start, length, -1, MAGIC, crc32c(body)) + body

    def _record(self, index: int, batch: EventBatch, row: int, end: int) -> bytes:
        blob, value_size, key_size = batch.blob, batch.payload_len[row], batch.key_len[row]
        value_at = end - value_size
        meta_at = value_at - batch.meta_len[row]
        meta: dict[str, Any] = decode_meta(blob[meta_at:value_at].tobytes())
        timestamp = meta.pop(TIMESTAMP, None)
        if type(timestamp) is not int or not -1 <= timestamp <= MAX_TIME_MS:  # A native event.
            timestamp = max(0, self._events.due_ms[index])
            meta[EVENT_ID] = batch.message_id(row)
        self._timestamps.append(timestamp)
        parts = [
            b"\0",
            _VARINT[timestamp - self._timestamps[0]],
            _VARINT[index],
            _VARINT[key_size] if key_size or EMPTY_KEY in meta else _NULL,
            blob[meta_at - key_size : meta_at] if key_size else b"",
            _VARINT[value_size] if value_size or NULL_VALUE not in meta else _NULL,
            blob[value_at:end],
        ]
        if not RESERVED.isdisjoint(meta):
            if _is_encoded_headers(meta.get(RAW_HEADERS)):
                return b"".join([*parts, meta[RAW_HEADERS]])
            meta = {name: meta[name] for name in meta if name not in RESERVED}
        parts.append(_VARINT[len(meta)])
        for name, value in meta.items():
            parts += self._names[name], _field(value)
        return b"".join(parts)


def _is_encoded_headers(value: object) -> bool:
    """Validate stored headers: native publishers can forge them, and bad ones stall consumers."""
    with suppress(ProtocolError):
        return isinstance(value, bytes) and read_headers(value)[1] > 0
    return False


def _field(value: object) -> bytes:
    """Encode a header's name or value. Numbers and booleans become JSON text."""
    if isinstance(value, str):
        data = value.encode()
    elif isinstance(value, bytes):
        data = value
    elif isinstance(value, int | float):
        data = msgspec.json.encode(value)
    else:
        return _NULL
    return _VARINT[len(data)] + data
