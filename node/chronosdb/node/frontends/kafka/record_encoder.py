"""The conversion of fired events into a Kafka record batch.

Fields are encoded a column at a time, which keeps the loops over events in C.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, repeat
from operator import add, itemgetter, sub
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
from chronosdb.wire.unreadable import UNREADABLE

#: The size of one step, which bounds how long timers wait for the event loop.
_STEP_BYTES: Final = 256 * 1024
_STEP_RECORDS: Final = 1024

_decode_meta = msgspec.msgpack.Decoder(dict[str, Any]).decode


class _Varints(dict[int, bytes]):
    """The zigzag varint of any number; small ones are precomputed."""

    def __missing__(self, value: int) -> bytes:
        return uvarint((value << 1) ^ (value >> 63))


_VARINT: Final = _Varints()
_VARINT.update({n: _VARINT[n] for n in range(-8192, 8192)})
_NULL: Final = _VARINT[-1]
_varint = _VARINT.__getitem__


@dataclass(slots=True)
class _Columns:
    """The fields of the events of one step."""

    indices: list[int] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    metas: list[bytes] = field(default_factory=list)
    values: list[bytes] = field(default_factory=list)
    sources: list[tuple[EventBatch, int, int]] = field(default_factory=list)
    nbytes: int = 0

    def add(self, index: int, batch: EventBatch, start: int, stop: int) -> None:
        """Append rows of a batch. `index` is the offset delta of the first."""
        base = batch.body_ends[start]
        data = batch.blob[base : batch.body_ends[stop]].tobytes()
        keys, metas, values = self.keys, self.metas, self.values
        for end, key_size, meta_size, value_size in zip(
            batch.body_ends[start + 1 : stop + 1],
            batch.key_len[start:stop],
            batch.meta_len[start:stop],
            batch.payload_len[start:stop],
            strict=True,
        ):
            value_at = end - base - value_size
            meta_at = value_at - meta_size
            keys.append(data[meta_at - key_size : meta_at] if key_size else b"")
            metas.append(data[meta_at:value_at])
            values.append(data[value_at : end - base])
        self.indices += range(index, index + stop - start)
        self.sources.append((batch, start, stop))
        self.nbytes += len(data)

    def ids(self) -> Iterator[bytes]:
        """Yield the message ids."""
        for batch, start, stop in self.sources:
            is_most = 4 * (stop - start) > batch.count
            yield from (
                batch.ids()[start:stop] if is_most else map(batch.message_id, range(start, stop))
            )


class RecordEncoder:
    """Encodes as many events as fit into a batch of `limit` bytes, and at least one.

    Hidden events leave gaps in the offsets, as compaction does in Kafka.
    """

    def __init__(self, events: FiredEvents, limit: int) -> None:
        self._events = events
        self._room = limit - PREFIX.size - HEADER.size
        self._records: list[bytes] = []
        self._timestamps: list[int] = []
        #: The number of positions that the batch covers.
        self.positions = len(events.due_ms)

    @property
    def count(self) -> int:
        """The number of records in the batch."""
        return len(self._records)

    def steps(self) -> Iterator[None]:
        """Encode the records, pausing between steps."""
        columns = _Columns()
        for first, batch, rows in self._events.runs:
            start, ends = rows.start, batch.body_ends
            while start < rows.stop:
                wanted = max(1, min(self._room, _STEP_BYTES)) - columns.nbytes
                if wanted <= 0 or len(columns.indices) >= _STEP_RECORDS:
                    if not self._add(columns):
                        return
                    columns = _Columns()
                    yield
                    continue
                last = min(rows.stop, start + _STEP_RECORDS)
                stop = bisect_left(ends, ends[start] + wanted, start + 1, last)
                columns.add(first + start - rows.start, batch, start, stop)
                start = stop
        if columns.indices:
            self._add(columns)

    def batch(self) -> bytes:
        """Return the batch. It names no leader epoch, because offsets never change."""
        times = self._timestamps or [-1]
        header = BatchHeader(0, self.positions - 1, times[0], max(times), -1, -1, -1, self.count)
        body = b"".join([HEADER.pack(*header), *self._records])
        length = PREFIX.size - UNCOUNTED_BYTES + len(body)
        return PREFIX.pack(self._events.start, length, -1, MAGIC, crc32c(body)) + body

    def _add(self, columns: _Columns) -> bool:
        """Encode the events of one step; return False if some did not fit."""
        try:
            metas = [_decode_meta(raw) if raw else {} for raw in columns.metas]
        except UNREADABLE:
            metas = list(map(decode_meta, columns.metas))
        timestamps = self._take_timestamps(columns, metas)
        base = (self._timestamps or timestamps)[0]
        keys, values = (
            zip(columns.keys, metas, strict=True),
            zip(columns.values, metas, strict=True),
        )
        fields = zip(
            repeat(b"\0"),
            map(_varint, map(sub, timestamps, repeat(base))),
            map(_varint, columns.indices),
            [_varint(len(key)) if key or EMPTY_KEY in meta else _NULL for key, meta in keys],
            columns.keys,
            [_varint(len(v)) if v or NULL_VALUE not in meta else _NULL for v, meta in values],
            columns.values,
            *_header_columns(metas),
            strict=False,
        )
        bodies = list(map(b"".join, fields))
        records = list(map(add, map(_varint, map(len, bodies)), bodies))
        count, size = len(records), sum(map(len, records))
        if size > self._room:
            count = bisect_right(list(accumulate(map(len, records))), self._room)
            count = count if self._records else max(1, count)
        self._room -= size
        self._records += records[:count]
        self._timestamps += timestamps[:count]
        if count < len(records):
            self.positions = columns.indices[count]
        return count == len(records)

    def _take_timestamps(self, columns: _Columns, metas: list[dict[str, Any]]) -> list[int]:
        """Remove and return the timestamps. A native event gets its due time, and its id as a header."""
        times = [meta.pop(TIMESTAMP, None) for meta in metas]
        if set(map(type, times)) != {int} or min(times) < -1 or max(times) > MAX_TIME_MS:
            for i, message_id in enumerate(columns.ids()):
                if type(times[i]) is not int or not -1 <= times[i] <= MAX_TIME_MS:
                    times[i] = max(0, self._events.due_ms[columns.indices[i]])
                    metas[i][EVENT_ID] = message_id
        return times


def _header_columns(metas: list[dict[str, Any]]) -> list[Iterable[bytes]]:
    """Return columns that add up to each event's encoded headers. Usually all have the same names."""
    names, *others = set(map(tuple, metas))
    if others or not RESERVED.isdisjoint(names):
        return [map(_headers, metas)]
    columns: list[Iterable[bytes]] = [repeat(_varint(len(names)))]
    for name in names:
        values = list(map(itemgetter(name), metas))
        columns.append(repeat(_field(name)))
        if (types := set(map(type, values))) in ({str}, {bytes}):
            encoded = list(map(str.encode, values)) if str in types else values
            columns += map(_varint, map(len, encoded)), encoded
        else:
            columns.append(map(_field, values))
    return columns


def _headers(meta: dict[str, Any]) -> bytes:
    """Encode the headers of one event."""
    if isinstance(raw := meta.get(RAW_HEADERS), bytes):
        # A native publisher can set this entry too, and a malformed one would stall consumers.
        with suppress(ProtocolError):
            read_headers(raw)
            return raw
    headers = [_field(name) + _field(meta[name]) for name in meta if name not in RESERVED]
    return b"".join([_VARINT[len(headers)], *headers])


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
