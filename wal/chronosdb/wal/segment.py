"""Segment file headers, and the mapping from LSNs to file positions.

The header stores the LSN, event offset, delivery position and time at which the segment starts. An
empty segment thus still gives the next offset, and adjacent segments can be cross-checked.
"""

import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.crc import crc32c
from chronosdb.wal.record import Point

if TYPE_CHECKING:
    from chronosdb.wal.disk import Disk

MAGIC = b"CHRN"
FORMAT_VERSION = 1
LOG_ID_BYTES = 16

# Magic, version, log id, base LSN, offset, position, ts_ms, reserved. Followed by their CRC.
_FIELDS = struct.Struct("<4sI16sQQQqI")
_CRC = struct.Struct("<I")
SEGMENT_HEADER_BYTES = _FIELDS.size + _CRC.size
assert SEGMENT_HEADER_BYTES == 64


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a segment file: which log it belongs to, and where in that log it starts."""

    log_id: bytes
    start: Point

    def encode(self) -> bytes:
        """Encode the 64-byte header."""
        assert len(self.log_id) == LOG_ID_BYTES
        start = self.start
        fields = _FIELDS.pack(
            MAGIC,
            FORMAT_VERSION,
            self.log_id,
            start.lsn,
            start.offset,
            start.position,
            start.ts_ms,
            0,
        )
        return fields + _CRC.pack(crc32c(fields))

    @classmethod
    def decode(cls, data: bytes) -> SegmentHeader:
        """Decode the header at the start of `data`.

        Raises:
            ValueError: the header is corrupt or has an unsupported version.
        """
        if len(data) < SEGMENT_HEADER_BYTES:
            raise ValueError(
                f"the segment file has only {len(data)} bytes; its header needs "
                f"{SEGMENT_HEADER_BYTES}"
            )
        fields = data[: _FIELDS.size]
        magic, version, log_id, lsn, offset, position, ts_ms, reserved = _FIELDS.unpack(fields)
        if magic != MAGIC:
            raise ValueError("not a segment file: wrong magic number")
        # Check the version first: another version may store its checksum elsewhere.
        if version != FORMAT_VERSION:
            raise ValueError(
                f"unsupported format version {version}; this program reads {FORMAT_VERSION}"
            )
        if _CRC.unpack_from(data, _FIELDS.size)[0] != crc32c(fields) or reserved != 0:
            raise ValueError("the segment header's checksum does not match")
        return cls(log_id, Point(lsn, offset, position, ts_ms))


@dataclass(frozen=True, slots=True)
class SegmentInfo:
    """The bounds of a segment."""

    start: Point
    end: Point
    """The start of the next segment, or the end of the log."""

    @property
    def nbytes(self) -> int:
        """The total size of the segment's records."""
        return self.end.lsn - self.start.lsn


def file_position(base_lsn: int, lsn: int) -> int:
    """Convert `lsn` to a byte offset in its segment file."""
    assert lsn >= base_lsn
    return SEGMENT_HEADER_BYTES + lsn - base_lsn


def create_segment(disk: Disk, directory: str, header: SegmentHeader, raw: bytes = b"") -> None:
    """Create a segment atomically and durably, with the encoded records `raw`.

    Raises:
        DiskFull: nothing changed.
        OSError: the file may or may not exist now.
    """
    path = layout.segment_path(directory, header.start.lsn)
    assert not disk.exists(path), f"{path} exists"
    disk.write_file_atomic(path, header.encode() + raw)
