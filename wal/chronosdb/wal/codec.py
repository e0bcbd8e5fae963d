"""Record encoding (FORMAT.md): a 64-byte little-endian header followed by the body."""

import struct
from typing import TYPE_CHECKING

from chronosdb.wal.crc import crc32c_of, extend
from chronosdb.wal.errors import CorruptRecord
from chronosdb.wal.record import HEADER_BYTES, Point, Record

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable

    from chronosdb.wal.record import Draft

# A fixed format limit. It bounds how much a corrupt length field can make a reader load.
BODY_BYTES_MAX = 1 << 28

# The header without the leading CRC, which covers these fields and the body.
_FIELDS = struct.Struct("<IQQQQqIIIHH")
_CRC = struct.Struct("<I")
_HEADER = struct.Struct(_CRC.format + _FIELDS.format[1:])
#: Up to this size, one more copy of a record costs less than a call.
_SMALL_BYTES = 4096
assert _CRC.size + _FIELDS.size == HEADER_BYTES


def encode_group(
    drafts: Iterable[Draft], point: Point, synced_lsn: int
) -> tuple[list[bytes], list[Record], Point]:
    """Encode records for a single write that starts at the record boundary `point`.

    Return the buffers to write, the records, and the boundary after the last record.

    Raises:
        ValueError: a number does not fit its field.
    """
    buffers: list[bytes] = []
    records: list[Record] = []
    lsn = point.lsn
    offset = point.offset
    position = point.position
    ts_ms = point.ts_ms
    for draft in drafts:
        # The fast checksum accepts only bytes. One join (7 µs for 280 KB) is cheaper than a
        # checksum call and a write buffer per piece, and does not copy a sole bytes object.
        body = b"".join(draft.body)
        length = HEADER_BYTES + len(body)
        ts_ms = max(draft.ts_ms, ts_ms)
        kind = draft.kind
        epoch = draft.epoch
        offsets = draft.offsets
        positions = draft.positions
        if not kind:
            raise ValueError("a record's kind must not be 0")
        try:
            fields = _FIELDS.pack(
                length, lsn, synced_lsn, offset, position, ts_ms, epoch, offsets, positions, kind, 0
            )
        except struct.error as error:
            raise ValueError(f"a record's numbers must fit their fields: {error}") from None
        buffers += (_CRC.pack(extend(crc32c_of(fields), body)), fields, body)
        view = memoryview(body)
        records.append(
            Record(lsn, synced_lsn, kind, epoch, ts_ms, offset, offsets, position, positions, view)
        )
        lsn += length
        offset += offsets
        position += positions
    return buffers, records, Point(lsn, offset, position, ts_ms)


def is_header_of(header: bytes, raw: bytes) -> bool:
    """Tell whether a header, which may be damaged, was written for the single record in `raw`.

    Either the checksum or all other fields must have survived.
    """
    if len(raw) < HEADER_BYTES or _FIELDS.unpack_from(raw, _CRC.size)[0] != len(raw):
        return False
    at = _CRC.size
    return header[:at] == raw[:at] or header[at:] == raw[at:HEADER_BYTES]


def body_bytes(header: bytes, lsn: int, max_bytes: int) -> int:
    """Validate a record's header and return the length of its body in bytes.

    Raises:
        CorruptRecord: the bytes cannot be the header of the record at `lsn`.
    """
    if len(header) < HEADER_BYTES or max_bytes < HEADER_BYTES:
        raise CorruptRecord(lsn, "the file ends inside the record header")
    length, own_lsn = struct.unpack_from("<IQ", header, _CRC.size)
    if length == 0:
        raise CorruptRecord(lsn, "the record header is empty")
    if own_lsn != lsn:
        raise CorruptRecord(
            lsn, f"misplaced record: its header belongs to lsn {own_lsn}, not to lsn {lsn}"
        )
    if not HEADER_BYTES <= length <= HEADER_BYTES + BODY_BYTES_MAX:
        raise CorruptRecord(lsn, f"invalid record length {length}")
    if length > max_bytes:
        raise CorruptRecord(
            lsn, f"the record length is {length}, but only {max_bytes} bytes are left to read"
        )
    result: int = length - HEADER_BYTES
    return result


def decode(header: bytes, body: bytes, lsn: int) -> Record:
    """Decode a record and verify its checksum. Call `body_bytes` first to validate the header.

    Raises:
        CorruptRecord: the record is truncated or invalid.
    """
    (crc,) = _CRC.unpack_from(header)
    fields = header[_CRC.size :]
    (
        length,
        own_lsn,
        synced_lsn,
        offset,
        position,
        ts_ms,
        epoch,
        offsets,
        positions,
        kind,
        zero,
    ) = _FIELDS.unpack(fields)
    assert own_lsn == lsn, "body_bytes must be called first"
    if length != HEADER_BYTES + len(body):
        raise CorruptRecord(lsn, "the file ends inside the record body")
    if extend(crc32c_of(fields), body) != crc:
        raise CorruptRecord(lsn, "the checksum does not match")
    if kind == 0 or zero != 0 or synced_lsn > lsn:
        raise CorruptRecord(lsn, "invalid header fields; a newer version may have written them")
    view = memoryview(body)
    return Record(lsn, synced_lsn, kind, epoch, ts_ms, offset, offsets, position, positions, view)


def decode_small(data: bytes, at: int, lsn: int) -> Generator[Record, None, int]:
    """Yield the small, valid records from `data[at]` on, and return the LSN after them.

    This takes half the time of `body_bytes` and `decode`, which must judge the next record.
    """
    size = len(data)
    unpack = _HEADER.unpack_from
    while at + HEADER_BYTES <= size:
        crc, length, own, synced, offset, position, ts_ms, epoch, offsets, fired, kind, zero = (
            unpack(data, at)
        )
        end = at + length
        if not HEADER_BYTES <= length <= _SMALL_BYTES or end > size or own != lsn:
            break
        if not kind or zero or synced > lsn or crc32c_of(data[at + 4 : end]) != crc:
            break
        body = memoryview(data[at + HEADER_BYTES : end])
        yield Record(lsn, synced, kind, epoch, ts_ms, offset, offsets, position, fired, body)
        lsn += length
        at = end
    return lsn
