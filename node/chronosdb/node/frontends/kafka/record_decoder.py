"""The conversion of a produced record batch into events."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from chronosdb.node.frontends.kafka.compression import decompress
from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.primitives import read_uvarint
from chronosdb.node.frontends.kafka.record_format import (
    DELAY_MS,
    EMPTY_KEY,
    EVENT_ID,
    HEADER,
    MAGIC,
    NULL_VALUE,
    PREFIX,
    RAW_HEADERS,
    RESERVED,
    SCHEDULE_TS,
    TIMESTAMP,
    UNCOUNTED_BYTES,
    BatchHeader,
    read_headers,
)
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.wal.crc import crc32c
from chronosdb.wire.batch import NOW, RELATIVE, encode_columns
from chronosdb.wire.effects import Verb
from chronosdb.wire.epoch import check_delay
from chronosdb.wire.errors import InvalidArgument, ProtocolError
from chronosdb.wire.limits import (
    MAX_BATCH_EVENTS,
    MAX_KEY_BYTES,
    MAX_MESSAGE_ID_BYTES,
    MAX_META_BYTES,
    MAX_PAYLOAD_BYTES,
    MAX_TIME_MS,
)
from chronosdb.wire.text import quoted
from chronosdb.wire.times import parse_time_ms

_CODEC_BITS: Final = 0x07
#: The attributes of transactional batches and of transaction markers.
_TRANSACTION_BITS: Final = 0x30
_MAGIC_AT: Final = 16
#: The input that one step decodes, which bounds how long timers wait for the event loop.
_STEP_BYTES: Final = 64 * 1024
_INTERPRETED: Final = frozenset({SCHEDULE_TS, DELAY_MS, EVENT_ID})

_encode_meta = msgspec.msgpack.Encoder().encode


class InvalidRecord(KafkaError):
    """One record of a batch is invalid, so none of them is stored."""

    def __init__(self, index: int, reason: str) -> None:
        super().__init__(ErrorCode.invalid_record, f"record {index} of the batch: {reason}")
        self.index = index


def open_batch(data: bytes, limit: int) -> tuple[BatchHeader, bytes]:
    """Verify a batch; return its header, and its records decompressed into at most `limit` bytes.

    Raises:
        KafkaError: the batch is corrupt, too large, or of an unsupported kind.
    """
    if len(data) > _MAGIC_AT and data[_MAGIC_AT] != MAGIC:
        message = "only the record format of Kafka 0.11 and later is supported"
        raise KafkaError(ErrorCode.unsupported_for_message_format, message)
    if len(data) < PREFIX.size + HEADER.size:
        raise KafkaError(ErrorCode.invalid_record, "the batch is truncated")
    _, length, _, _, crc = PREFIX.unpack_from(data)
    if UNCOUNTED_BYTES + length != len(data):
        raise KafkaError(
            ErrorCode.invalid_record, "a partition's records must be exactly one batch"
        )
    if crc32c(data[PREFIX.size :]) != crc:
        raise KafkaError(ErrorCode.corrupt_message, "the batch does not match its checksum")
    header = BatchHeader(*HEADER.unpack_from(data, PREFIX.size))
    if header.attributes & _TRANSACTION_BITS:
        raise KafkaError(ErrorCode.invalid_txn_state, "Kafka transactions are not supported")
    if header.records > MAX_BATCH_EVENTS:
        message = f"a batch may have {MAX_BATCH_EVENTS} records; lower batch.size"
        raise KafkaError(ErrorCode.message_too_large, message)
    unnumbered = header.producer_id >= 0 > min(header.producer_epoch, header.base_sequence)
    if header.records < 1 or unnumbered:
        raise KafkaError(ErrorCode.invalid_record, "the batch has no records or no sequence number")
    records, codec = data[PREFIX.size + HEADER.size :], header.attributes & _CODEC_BITS
    return header, decompress(codec, records, limit) if codec else records


class RecordDecoder:
    """Collects the events of one batch. Those without an id get `id_prefix` and their index."""

    def __init__(self, header: BatchHeader, now_ms: int, id_prefix: bytes) -> None:
        self._header = header
        self._now_ms = now_ms
        self._id_format = id_prefix + b"%04x"
        #: Each event's id, due time, key, meta, payload and flags.
        self._rows: list[tuple[bytes, int, bytes, bytes, bytes, int]] = []
        self._checked_names = set(_INTERPRETED)
        #: One `Verb` per record.
        self.verbs = bytearray(header.records)

    def steps(self, data: bytes) -> Iterator[None]:
        """Decode the records, pausing between steps. Raises KafkaError."""
        at, pause_at = 0, _STEP_BYTES
        try:
            for index in range(self._header.records):
                if at > pause_at:
                    pause_at = at + _STEP_BYTES
                    yield
                at = self._read(data, at, index)
        except IndexError:
            raise InvalidRecord(len(self._rows), "it is truncated") from None
        except (InvalidArgument, ProtocolError) as error:
            raise InvalidRecord(len(self._rows), error.message) from None
        if at != len(data):
            raise KafkaError(ErrorCode.invalid_record, "the batch's length and count do not match")

    def events(self) -> bytes:
        """Return the decoded records as an encoded event batch."""
        ids, dues, keys, metas, payloads, flags = zip(*self._rows, strict=True)
        return encode_columns(
            ids=ids, dues=dues, keys=keys, metas=metas, payloads=payloads, flags=flags
        )

    def _read(self, data: bytes, at: int, index: int) -> int:
        """Add the record at byte `at`, and return its end."""
        length, at = read_uvarint(data, at)
        end = at + (length >> 1)
        delta, at = read_uvarint(data, at + 1)
        _, at = read_uvarint(data, at)
        key_size, start = read_uvarint(data, at)
        at = start + (key_size >> 1)
        key = data[start:at]
        value_size, start = read_uvarint(data, at)
        at = start + (value_size >> 1)
        value = data[start:at]
        if length & 1 or (key and key_size & 1) or (value and value_size & 1):
            raise ProtocolError("it has a negative length")
        if len(key) > MAX_KEY_BYTES or len(value) > MAX_PAYLOAD_BYTES or end - at > MAX_META_BYTES:
            raise KafkaError(
                ErrorCode.message_too_large,
                f"record {index} exceeds a limit: {MAX_KEY_BYTES} bytes for the key,"
                f" {MAX_PAYLOAD_BYTES} for the value, or {MAX_META_BYTES} for the headers",
            )
        meta, count = read_headers(data[at:end])
        if not (self._checked_names.issuperset(meta) or self._check_names(meta)) or count > len(
            meta
        ):
            meta = {name: meta[name] for name in meta if name not in RESERVED}
            meta[RAW_HEADERS] = data[at:end]
        meta[TIMESTAMP] = timestamp = self._header.base_timestamp + ((delta >> 1) ^ -(delta & 1))
        if not -1 <= timestamp <= MAX_TIME_MS:
            raise KafkaError(ErrorCode.invalid_timestamp, f"timestamp {timestamp} is out of range")
        if not key_size:
            meta[EMPTY_KEY] = True
        if value_size == 1:
            meta[NULL_VALUE] = True
            if _INTERPRETED.intersection(meta) == {EVENT_ID}:
                self.verbs[index] = Verb.CANCEL
        message_id = _event_id(meta[EVENT_ID]) if EVENT_ID in meta else self._id_format % index
        due_ms, flags = _due(meta, self._now_ms)
        self._rows.append((message_id, due_ms, key, _encode_meta(meta), value, flags))
        return end

    def _check_names(self, headers: dict[str, Any]) -> bool:
        """Tell whether no name is reserved. Reject misspellings, which would fire a record early."""
        for name in headers:
            if (
                name.strip().lower().startswith(("chronos-", "chronos_"))
                and name not in _INTERPRETED
            ):
                known = ", ".join(sorted(_INTERPRETED))
                raise InvalidArgument(f"header {quoted(name)} is unknown; use one of {known}")
        self._checked_names = (headers.keys() | _INTERPRETED) - RESERVED
        return RESERVED.isdisjoint(headers)


def _event_id(value: object) -> bytes:
    if isinstance(value, str) and 0 < len(encoded := value.encode()) <= MAX_MESSAGE_ID_BYTES:
        return encoded
    raise InvalidArgument(f"{EVENT_ID} must be 1 to {MAX_MESSAGE_ID_BYTES} bytes of UTF-8 text")


def _due(headers: dict[str, Any], now_ms: int) -> tuple[int, int]:
    """Return a record's due time and event flags."""
    if SCHEDULE_TS in headers:
        text = headers[SCHEDULE_TS]
        if DELAY_MS in headers:
            raise InvalidArgument(f"give either {SCHEDULE_TS} or {DELAY_MS}, not both")
        if not isinstance(text, str):
            raise InvalidArgument(f"{SCHEDULE_TS} must be text: epoch milliseconds or ISO-8601")
        # Thirteen digits are a time from 2001 to 2286, which needs no further checks.
        is_plain = len(text) == 13 and text.isascii() and text.isdigit() and text[0] != "0"
        return int(text) if is_plain else parse_time_ms(text), 0
    if DELAY_MS not in headers:
        return NOW, RELATIVE
    text = headers[DELAY_MS]
    if not (isinstance(text, str) and text.isascii() and text.isdigit() and len(text) <= 14):
        raise InvalidArgument(f"{DELAY_MS} must be milliseconds as decimal text, such as 5000")
    delay_ms = check_delay(int(text), DELAY_MS, f"use {SCHEDULE_TS} instead")
    # The clock rounds down, so one more millisecond keeps the delay from being short.
    return now_ms + 1 + delay_ms if delay_ms else NOW, RELATIVE
