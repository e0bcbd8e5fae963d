"""The conversion of fired events into a Kafka record batch.

Fields are encoded a column at a time, which keeps the loops over events in C.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from io import BytesIO
from itertools import accumulate, repeat
from operator import add, contains, itemgetter
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np

from chronosdb.node.api.kafka.fired_log import FiredEvents
from chronosdb.node.frontends.kafka.delivery_header import DELIVERY, ENTRIES, with_delivery
from chronosdb.node.frontends.kafka.primitives import uvarint
from chronosdb.node.frontends.kafka.record_format import (
    EMPTY_KEY,
    EVENT_ID,
    HEADER,
    INTERPRETED,
    MAGIC,
    NULL_VALUE,
    PREFIX,
    RAW_HEADERS,
    RESERVED,
    TIMESTAMP,
    UNCOUNTED_BYTES,
    BatchHeader,
    join_headers,
    read_headers,
    split_headers,
)
from chronosdb.wal.crc import crc32c
from chronosdb.wire import EventBatch
from chronosdb.wire.errors import ProtocolError
from chronosdb.wire.kafka_headers import is_timestamp
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.meta import decode_meta
from chronosdb.wire.unreadable import UNREADABLE

#: The size of one step, which bounds how long timers wait for the event loop.
_STEP_BYTES: Final = 256 * 1024
_STEP_RECORDS: Final = 1024
#: Fewer events do not repay the setup of array operations.
_UNIFORM_MIN: Final = 32
#: The attribute of a batch whose highest timestamp is that of all its records.
_LOG_APPEND_TIME: Final = 0x08

#: One field of each record in a step. A single `bytes` stands for the same value in all of them.
_Column: TypeAlias = bytes | Iterable[bytes]

_decode_meta = msgspec.msgpack.Decoder(dict[str, Any]).decode
_encode = msgspec.msgpack.Encoder().encode
#: A produced record's meta ends with this name and type marker, and a 64-bit timestamp.
_BEFORE_TIMESTAMP: Final = _encode(TIMESTAMP) + b"\xcf"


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
        data = batch.blob[batch.body_ends[start] : batch.body_ends[stop]]
        sizes = [0] * (4 * (stop - start))
        if batch.expiry_len:
            sizes[0::4] = batch.expiry_len[start:stop]
        sizes[1::4] = batch.key_len[start:stop].tolist()
        sizes[2::4] = batch.meta_len[start:stop].tolist()
        sizes[3::4] = batch.payload_len[start:stop].tolist()
        parts = list(map(BytesIO(data).read, sizes))
        self.keys += parts[1::4]
        self.metas += parts[2::4]
        self.values += parts[3::4]
        self.indices += range(index, index + stop - start)
        self.sources.append((batch, start, stop))
        self.nbytes += len(data)

    def ids(self) -> list[bytes]:
        """Return the message ids."""
        ids: list[bytes] = []
        for batch, start, stop in self.sources:
            is_most = 4 * (stop - start) > batch.count
            ids += batch.ids()[start:stop] if is_most else map(batch.message_id, range(start, stop))
        return ids


class RecordEncoder:
    """Encodes as many events as fit into a batch of `limit` bytes, and at least one.

    Hidden events leave gaps in the offsets, as compaction does in Kafka. The events must be one
    part of `FiredEvents.by_fire_time`.
    """

    def __init__(self, events: FiredEvents, limit: int) -> None:
        self._events = events
        self._room = limit - PREFIX.size - HEADER.size
        #: Each record's length and body, alternately.
        self._pieces: list[bytes] = []
        self._timestamps: list[int] = []
        #: The number of positions that the batch covers.
        self.positions = events.size

    @property
    def count(self) -> int:
        """The number of records in the batch."""
        return len(self._timestamps)

    def steps(self) -> Iterator[None]:
        """Encode the records, pausing between steps."""
        columns = _Columns()
        for first, batch, rows in self._events.runs:
            start = rows.start
            ends = batch.body_ends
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
        if fired := self._events.fire_times:
            header = header._replace(attributes=_LOG_APPEND_TIME, max_timestamp=fired[0][1])
        body = b"".join([HEADER.pack(*header), *self._pieces])
        length = PREFIX.size - UNCOUNTED_BYTES + len(body)
        return PREFIX.pack(self._events.start, length, -1, MAGIC, crc32c(body)) + body

    def _add(self, columns: _Columns) -> bool:
        """Encode the events of one step; return False if some did not fit."""
        timestamps, fields = self._fields(columns)
        base = (self._timestamps or timestamps)[0]
        deltas = {time: _VARINT[time - base] for time in set(timestamps)}
        bodies = _join(
            [b"\0", map(deltas.__getitem__, timestamps), map(_varint, columns.indices), *fields]
        )
        lengths = list(map(_varint, map(len, bodies)))
        count = len(bodies)
        size = len(b"".join(lengths)) + sum(map(len, bodies))
        if size > self._room:
            ends = accumulate(map(add, map(len, lengths), map(len, bodies)))
            count = max(bisect_right(list(ends), self._room), 0 if self._pieces else 1)
        self._room -= size
        pieces = [b""] * (2 * count)
        pieces[0::2] = lengths[:count]
        pieces[1::2] = bodies[:count]
        self._pieces += pieces
        self._timestamps += timestamps[:count]
        if count < len(bodies):
            self.positions = columns.indices[count]
        return count == len(bodies)

    def _fields(self, columns: _Columns) -> tuple[list[int], list[_Column]]:
        """Return the timestamps, and the encoded keys, values and headers."""
        keys = columns.keys
        values = columns.values
        metas: list[dict[str, Any]] = []
        headers: list[_Column]
        if (uniform := _convert_uniform(columns.metas)) is not None:
            timestamps = uniform[0]
            headers = [uniform[1]]
        elif any(columns.metas):
            metas = _decode_metas(columns.metas)
            timestamps = self._take_timestamps(columns, metas)
            headers = _header_columns(metas)
        else:
            due_ms = self._events.due_ms
            timestamps = [max(0, due_ms[i]) for i in columns.indices]
            headers = _header_lists({EVENT_ID: columns.ids()})
        key_fields = _with_lengths(keys, empty=_NULL)
        value_fields = _with_lengths(values)
        if not all(keys) and any(map(contains, metas, repeat(EMPTY_KEY))):
            pairs = zip(keys, metas, strict=True)
            key_fields = [[_field(k if k or EMPTY_KEY in meta else None) for k, meta in pairs]]
        if not all(values) and any(map(contains, metas, repeat(NULL_VALUE))):
            pairs = zip(values, metas, strict=True)
            value_fields = [[_field(None if not v and NULL_VALUE in m else v) for v, m in pairs]]
        return timestamps, [*key_fields, *value_fields, *headers]

    def _take_timestamps(self, columns: _Columns, metas: list[dict[str, Any]]) -> list[int]:
        """Remove and return the timestamps. A native event gets its due time, and its id as a header."""
        times = [meta.pop(TIMESTAMP, None) for meta in metas]
        if set(map(type, times)) != {int} or min(times) < -1 or max(times) > MAX_TIME_MS:
            for i, message_id in enumerate(columns.ids()):
                if not is_timestamp(times[i]):
                    times[i] = max(0, self._events.due_ms[columns.indices[i]])
                    metas[i][EVENT_ID] = message_id
        return times


def _convert_uniform(metas: list[bytes]) -> tuple[list[int], list[bytes]] | None:
    """Return the timestamps and encoded headers of produced records, without decoding each meta.

    Return None unless all have the same header names, with values of the same types and lengths.
    """
    first = metas[0]
    count = len(metas)
    if count < _UNIFORM_MIN or set(map(len, metas)) != {len(first)}:
        return None
    meta = decode_meta(first)
    meta.pop(TIMESTAMP, None)
    # The marker of a msgpack map with up to 15 entries.
    stored = bytes([0x81 + min(len(meta), 14)])
    spans = []
    encoded = _VARINT[len(meta) + bool(INTERPRETED & meta.keys())]
    listed = b""
    listed_spans = []
    for name, value in meta.items():
        if name in RESERVED or not isinstance(value, str | bytes):
            return None
        stored += _encode(name) + _encode(value)
        encoded += _field(name) + _field(value)
        data = value.encode() if isinstance(value, str) else value
        size = len(data)
        spans.append((len(stored) - size, len(encoded) - size, size))
        if name in INTERPRETED:
            listed += ENTRIES[name.encode()] % data
            listed_spans.append((len(stored) - size, len(listed) - size - 1, size))
    if listed:
        encoded += _field(DELIVERY) + _field(listed)
        spans += [(at, len(encoded) - len(listed) + to, size) for at, to, size in listed_spans]
    if first[:-8] != stored + _BEFORE_TIMESTAMP:
        return None
    rows = np.frombuffer(bytearray().join(metas), np.uint8).reshape(count, -1)
    headers = np.tile(np.frombuffer(encoded, np.uint8), (count, 1))
    times = rows[:, -8:].copy().view(">u8").ravel()
    for source, target, size in spans:
        headers[:, target : target + size] = rows[:, source : source + size]
    for source, _, size in spans:
        rows[:, source : source + size] = 0
    if times.max() > MAX_TIME_MS or (rows[:, :-8] != rows[0, :-8]).any():
        return None
    return times.tolist(), headers.view(f"V{len(encoded)}").ravel().tolist()


def _decode_metas(encoded: list[bytes]) -> list[dict[str, Any]]:
    try:
        return list(map(_decode_meta, encoded))
    except UNREADABLE:  # Some are empty or malformed.
        return list(map(decode_meta, encoded))


def _with_lengths(values: list[bytes], empty: bytes = _VARINT[0]) -> list[_Column]:
    """Return the columns of length-prefixed values. `empty` is the prefix of an empty one."""
    sizes = list(map(len, values))
    if sizes.count(sizes[0]) == len(sizes):
        return [_VARINT[sizes[0]], values] if sizes[0] else [empty]
    prefixes = {size: _VARINT[size] for size in set(sizes)} | {0: empty}
    return [map(prefixes.__getitem__, sizes), values]


def _join(columns: list[_Column]) -> list[bytes]:
    """Concatenate the fields of each record."""
    merged = columns[:1]
    for column in columns[1:]:
        if isinstance(column, bytes) and isinstance(last := merged[-1], bytes):
            merged[-1] = last + column
        else:
            merged.append(column)
    fields = [repeat(column) if isinstance(column, bytes) else column for column in merged]
    return list(map(b"".join, zip(*fields, strict=False)))


def _header_columns(metas: list[dict[str, Any]]) -> list[_Column]:
    """Return columns that add up to each event's encoded headers. Usually all have the same names."""
    names, *others = set(map(tuple, metas))
    if others or not RESERVED.isdisjoint(names):
        return [map(_headers, metas)]
    return _header_lists({name: list(map(itemgetter(name), metas)) for name in names})


def _header_lists(headers: dict[str, list[Any]]) -> list[_Column]:
    """Return the header columns of events that have the same names, given the values by name."""
    columns: list[_Column] = []
    entries: list[_Column] = []
    for name, values in headers.items():
        columns.append(_field(name))
        if (types := set(map(type, values))) in ({str}, {bytes}):
            data = list(map(str.encode, values)) if str in types else values
            columns += _with_lengths(data)
        else:
            data = [_data(value) or b"" for value in values] if name in INTERPRETED else []
            columns.append(map(_field, values))
        if name in INTERPRETED:
            entries.append(map(ENTRIES[name.encode()].__mod__, data))
    if entries:
        columns += [_field(DELIVERY), *_with_lengths(_join(entries))]
    return [_VARINT[len(headers) + bool(entries)], *columns]


def _headers(meta: dict[str, Any]) -> bytes:
    """Encode the headers of one event."""
    if isinstance(raw := meta.get(RAW_HEADERS), bytes):
        # A native publisher can set this entry too, and a malformed one would stall consumers.
        with suppress(ProtocolError):
            read_headers(raw)
            return join_headers(with_delivery(split_headers(raw)))
    headers = [(name.encode(), _data(meta[name])) for name in meta if name not in RESERVED]
    return join_headers(with_delivery(headers))


def _field(value: object) -> bytes:
    """Encode a header's name or value."""
    data = _data(value)
    return _NULL if data is None else _VARINT[len(data)] + data


def _data(value: object) -> bytes | None:
    """Return the bytes of a header's value. Numbers and booleans become JSON text."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    return msgspec.json.encode(value) if isinstance(value, int | float) else None
