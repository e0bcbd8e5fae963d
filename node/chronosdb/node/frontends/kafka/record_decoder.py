"""The conversion of a produced record batch into events."""

import zlib
from collections.abc import Iterator
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgspec

from chronosdb.node.frontends.kafka.compression import decompress
from chronosdb.node.frontends.kafka.delivery_header import DELIVERY, without_delivery
from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.primitives import read_uvarint
from chronosdb.node.frontends.kafka.record_format import (
    DELAY_MS,
    EMPTY_KEY,
    EVENT_ID,
    HEADER,
    INTERPRETED,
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
from chronosdb.wire.batch import NOW, RELATIVE, Row, encode_columns
from chronosdb.wire.effects import Verb
from chronosdb.wire.epoch import check_delay
from chronosdb.wire.errors import InvalidArgument, ProtocolError
from chronosdb.wire.limits import (
    MAX_BATCH_EVENTS,
    MAX_KAFKA_KEY_BYTES,
    MAX_MESSAGE_ID_BYTES,
    MAX_META_BYTES,
    MAX_PAYLOAD_BYTES,
    MAX_TIME_MS,
)
from chronosdb.wire.single import encode_single
from chronosdb.wire.text import quoted
from chronosdb.wire.times import parse_time_ms

_CODEC_BITS: Final = 0x07
#: The attribute of a transaction marker.
_CONTROL_BIT: Final = 0x20
_RECORD_BYTES_MIN: Final = 7
_MAGIC_AT: Final = 16
#: The input that one step decodes, which bounds how long timers wait for the event loop.
_STEP_BYTES: Final = 128 * 1024
_ID_SUFFIXES: Final = [b"%04x" % index for index in range(MAX_BATCH_EVENTS)]
#: Thirteen digits are a time from 2001 to 2286, which needs no further checks.
_DIGITS: Final = 13
_PLAIN_MS_MIN: Final = 10**12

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
    if header.attributes & _CONTROL_BIT:
        raise KafkaError(ErrorCode.invalid_record, "a producer may not write control records")
    if header.records > MAX_BATCH_EVENTS:
        message = f"a batch may have {MAX_BATCH_EVENTS} records; lower batch.size"
        raise KafkaError(ErrorCode.message_too_large, message)
    unnumbered = header.producer_id >= 0 > min(header.producer_epoch, header.base_sequence)
    if header.records < 1 or unnumbered:
        raise KafkaError(ErrorCode.invalid_record, "the batch has no records or no sequence number")
    records = data[PREFIX.size + HEADER.size :]
    codec = header.attributes & _CODEC_BITS
    records = decompress(codec, records, limit) if codec else records
    if header.records * _RECORD_BYTES_MIN > len(records):
        raise KafkaError(ErrorCode.invalid_record, "the batch has fewer records than it declares")
    return header, records


class _Template(NamedTuple):
    """The encoded headers and meta of a scheduled record, split around the digits of its due time.

    Most records of a batch differ from the first only in those digits and in their timestamps.
    """

    #: The size of the headers. No record matches the default.
    size: int = -1
    before: bytes = b""
    after: bytes = b""
    meta_before: bytes = b""
    #: Ends before the value of the timestamp.
    meta_after: bytes = b""


def _template(headers: bytes, meta: dict[str, Any]) -> _Template:
    """Build a template from a valid record."""
    digits = meta.get(SCHEDULE_TS, "").encode()
    if len(digits) != _DIGITS or EVENT_ID in meta or RESERVED.intersection(meta) != {TIMESTAMP}:
        return _Template()
    encoded = _encode_meta(meta).removesuffix(_encode_meta(meta[TIMESTAMP]))
    if not digits.isdigit() or headers.count(digits) != 1 or encoded.count(digits) != 1:
        return _Template()
    return _Template(len(headers), *headers.split(digits), *encoded.split(digits))


class RecordDecoder:
    """Collects the events of one batch. Those without an id get `id_prefix` and their index."""

    def __init__(self, header: BatchHeader, now_ms: int, id_prefix: bytes) -> None:
        self._header = header
        self._now_ms = now_ms
        self._ids = [id_prefix + suffix for suffix in _ID_SUFFIXES[: header.records]]
        self._dues: list[int] = []
        self._keys: list[bytes] = []
        self._metas: list[bytes] = []
        self._values: list[bytes] = []
        self._data = b""
        #: For each record in `_data`, where its key starts and where its headers end.
        self._bounds: list[int] = []
        self._flags = bytearray([RELATIVE]) * header.records
        #: Header names that are neither misspelled nor reserved.
        self._plain_names = set(INTERPRETED)
        #: One `Verb` per record.
        self.verbs = bytearray(header.records)
        #: Whether any record has named its id.
        self.has_ids = False

    def steps(self, data: bytes) -> Iterator[None]:
        """Decode the records, pausing between steps. Raises KafkaError."""
        pause_at = _STEP_BYTES
        self._data = data
        size, before, after, meta_before, meta_after = _Template()
        try:
            for index, (timestamp, key, value, headers, key_at, end) in enumerate(
                _split(data, self._header)
            ):
                if (
                    len(headers) == size
                    and len(digits := headers.removeprefix(before).removesuffix(after)) == _DIGITS
                    and digits.isdigit()
                    and (due_ms := int(digits)) >= _PLAIN_MS_MIN
                    and value is not None
                    and key != b""
                ):
                    self._flags[index] = 0
                    self._metas.append(meta_before + digits + meta_after + _encode_meta(timestamp))
                else:
                    meta, count = read_headers(headers)
                    own = meta
                    if count > len(meta) or not self._plain_names.issuperset(meta):
                        meta, own = self._unusual_headers(meta, count, headers)
                    meta[TIMESTAMP] = timestamp
                    if value is None or key == b"" or EVENT_ID in own:
                        self._add_optional(index, key, value, meta, own)
                    if SCHEDULE_TS in own:
                        self._flags[index] = 0
                        due_ms = _scheduled(own)
                    else:
                        due_ms = _delayed(own, self._now_ms) if DELAY_MS in own else NOW
                    self._metas.append(_encode_meta(meta))
                    if not index and end < len(data) and own is meta:
                        size, before, after, meta_before, meta_after = _template(headers, meta)
                self._dues.append(due_ms)
                self._keys.append(key or b"")
                self._values.append(value or b"")
                self._bounds += key_at, end
                if end > pause_at:
                    pause_at = end + _STEP_BYTES
                    yield
        except IndexError:
            raise InvalidRecord(len(self._values), "it is truncated") from None
        except (InvalidArgument, ProtocolError) as error:
            raise InvalidRecord(len(self._values), error.message) from None

    def events(self) -> bytes:
        """Return the decoded records as an encoded event batch, or raise KafkaError."""
        _check_size("key", max(map(len, self._keys)), MAX_KAFKA_KEY_BYTES)
        _check_size("value", max(map(len, self._values)), MAX_PAYLOAD_BYTES)
        if len(self._ids) == 1:
            parts = self._keys[0], self._metas[0], self._values[0]
            return encode_single(Row(self._ids[0], self._dues[0], *parts, self._flags[0]))
        return encode_columns(
            ids=self._ids,
            dues=self._dues,
            keys=self._keys,
            metas=self._metas,
            payloads=self._values,
            flags=self._flags,
        )

    def digest(self) -> int:
        """Return 63 bits that identify the records' keys, values and headers. The log stores them.

        Timestamps are left out, because KafkaJS renews them for a retry. Two different CRCs are much
        faster than hashing the records. They are hashed because they could reveal an erased value.
        """
        spans = zip(self._bounds[::2], self._bounds[1::2], strict=True)
        content = b"".join([self._data[start:end] for start, end in spans])
        checksums = crc32c(content).to_bytes(4) + zlib.crc32(content).to_bytes(4)
        return int.from_bytes(blake2b(checksums, digest_size=8).digest()) >> 1

    def _add_optional(
        self,
        index: int,
        key: bytes | None,
        value: bytes | None,
        meta: dict[str, Any],
        own: dict[str, Any],
    ) -> None:
        """Handle an event id, an empty key and a null value."""
        if EVENT_ID in own:
            self._ids[index] = _event_id(own[EVENT_ID])
            self.has_ids = True
        if key == b"":
            meta[EMPTY_KEY] = True
        if value is None:
            meta[NULL_VALUE] = True
            if INTERPRETED.intersection(own) == {EVENT_ID}:
                self.verbs[index] = Verb.CANCEL

    def _unusual_headers(
        self, meta: dict[str, Any], count: int, headers: bytes
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the meta to store, and the headers that take effect. Usually they are one dict."""
        if DELIVERY not in meta:
            meta = self._check_names(meta, count, headers)
            return meta, meta
        headers, own = without_delivery(headers)
        return self._check_names(*read_headers(headers), headers), own

    def _check_names(self, meta: dict[str, Any], count: int, headers: bytes) -> dict[str, Any]:
        """Return the meta to store. Reject misspelled names, which would fire a record early."""
        for name in meta:
            if (
                name.strip().lower().startswith(("chronos-", "chronos_"))
                and name not in INTERPRETED
            ):
                known = ", ".join(sorted(INTERPRETED))
                raise InvalidArgument(f"header {quoted(name)} is unknown; use one of {known}")
        plain = {name: value for name, value in meta.items() if name not in RESERVED}
        self._plain_names = plain.keys() | INTERPRETED
        return plain if len(plain) == count else plain | {RAW_HEADERS: headers}


def _split(
    data: bytes, header: BatchHeader
) -> Iterator[tuple[int, bytes | None, bytes | None, bytes, int, int]]:
    """Yield each record's timestamp, key, value and encoded headers, its key's start, and its end.

    Varints of their usual width are read inline: a call for each would double the cost.
    """
    end = 0
    base = header.base_timestamp
    for _ in range(header.records):
        low, high = data[end], data[end + 1]
        if low >= 0x80 > high:
            length = low - 0x80 + high * 0x80
            at = end + 2
        else:
            length, at = (low, end + 1) if low < 0x80 else read_uvarint(data, end)
        end = at + length // 2
        delta = data[at + 1]
        at = at + 2
        if delta >= 0x80:
            delta, at = read_uvarint(data, at - 1)
        timestamp = base + ((delta >> 1) ^ -(delta & 1))
        # The offset delta is skipped, because offsets are assigned on firing.
        key_at = (
            at + 1
            if data[at] < 0x80
            else at + 2
            if data[at + 1] < 0x80
            else read_uvarint(data, at)[1]
        )
        key_size = data[key_at]
        start = key_at + 1
        if key_size >= 0x80:
            key_size, start = read_uvarint(data, key_at)
        at = start + key_size // 2
        key = None if key_size == 1 else data[start:at]
        low, high = data[at], data[at + 1]
        if low >= 0x80 > high:
            size = low - 0x80 + high * 0x80
            start = at + 2
        else:
            size, start = (low, at + 1) if low < 0x80 else read_uvarint(data, at)
        at = start + size // 2
        value = None if size == 1 else data[start:at]
        if length & 1 or (key and key_size & 1) or (value and size & 1):
            raise ProtocolError("it has a negative length")
        if not -1 <= timestamp <= MAX_TIME_MS:
            raise KafkaError(ErrorCode.invalid_timestamp, f"timestamp {timestamp} is out of range")
        if end - at > MAX_META_BYTES:
            _check_size("list of headers", end - at, MAX_META_BYTES)
        yield timestamp, key, value, data[at:end], key_at, end
    if end != len(data):
        raise KafkaError(ErrorCode.invalid_record, "the batch's length and count do not match")


def _check_size(part: str, size: int, limit: int) -> None:
    if size > limit:
        message = f"a record's {part} has {size} bytes, and the limit is {limit}"
        raise KafkaError(ErrorCode.message_too_large, message)


def _event_id(value: object) -> bytes:
    if isinstance(value, str) and 0 < len(encoded := value.encode()) <= MAX_MESSAGE_ID_BYTES:
        return encoded
    raise InvalidArgument(f"{EVENT_ID} must be 1 to {MAX_MESSAGE_ID_BYTES} bytes of UTF-8 text")


def _scheduled(headers: dict[str, Any]) -> int:
    text = headers[SCHEDULE_TS]
    if DELAY_MS in headers:
        raise InvalidArgument(f"give either {SCHEDULE_TS} or {DELAY_MS}, not both")
    if not isinstance(text, str):
        raise InvalidArgument(f"{SCHEDULE_TS} must be text: epoch milliseconds or ISO-8601")
    is_plain = len(text) == _DIGITS and text.isascii() and text.isdigit() and text[0] != "0"
    return int(text) if is_plain else parse_time_ms(text)


def _delayed(headers: dict[str, Any], now_ms: int) -> int:
    text = headers[DELAY_MS]
    if not (isinstance(text, str) and text.isascii() and text.isdigit() and len(text) <= 14):
        raise InvalidArgument(f"{DELAY_MS} must be milliseconds as decimal text, such as 5000")
    delay_ms = check_delay(int(text), DELAY_MS, f"use {SCHEDULE_TS} instead")
    # The clock rounds down, so one more millisecond keeps the delay from being short.
    return now_ms + 1 + delay_ms if delay_ms else NOW
