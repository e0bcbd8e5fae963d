"""Journal record encoding, and the scan that distinguishes a torn tail from corruption.

A record that repeats an earlier index replaces all entries from that index on. Truncating and
appending are therefore one write, which a crash cannot separate.
"""

import struct
from dataclasses import dataclass
from typing import NamedTuple
from zlib import crc32

from chronosdb.raft.errors import StorageCorruptError
from chronosdb.raft.limits import ENTRY_BYTES_MAX

MAGIC = b"CHRONJRN"
VERSION = 1
#: magic, crc32 of what follows it, version, sealed: how much of the file was durable when created
_FILE_HEADER = struct.Struct("<8sIIQ")
_FILE_CHECKED_FROM = 12

#: Starts every record, so that a scan can resynchronize after corruption.
_MARK = b"\xc5\x9fR1"
#: mark, crc32 of what follows it, command length, synced, index, term
_HEADER = struct.Struct("<4sIIQQQ")
_CHECKED_FROM = 8


class Entry(NamedTuple):
    """A Raft log entry. It must be a tuple, because PySyncObj compares it with tuples."""

    command: bytes
    idx: int
    term: int


class _Record(NamedTuple):
    entry: Entry
    #: Everything below this file position was durable before the record was written.
    synced: int
    end: int


@dataclass(frozen=True, slots=True)
class Scan:
    """A journal file's entries, and the byte offset at which its valid records end."""

    entries: list[Entry]
    end: int
    #: The position up to which the file is known to have been durable.
    durable: int


def journal_image(entries: list[Entry]) -> bytes:
    """Return the bytes of a complete journal file that holds `entries`.

    The caller must write the file atomically, because the header marks every byte as synced.
    """
    records, end = encode_group(entries, _FILE_HEADER.size)
    unchecked = _FILE_HEADER.pack(MAGIC, 0, VERSION, end)
    crc = crc32(unchecked[_FILE_CHECKED_FROM:])
    return b"".join([_FILE_HEADER.pack(MAGIC, crc, VERSION, end), *records])


def encode_group(entries: list[Entry], start: int) -> tuple[list[bytes], int]:
    """Encode entries for one write at byte offset `start`; return the buffers and end offset."""
    records = []
    position = start
    for entry in entries:
        record = _encode(entry, position, synced=start)
        records.append(record)
        position += len(record)
    return records, position


def _encode(entry: Entry, position: int, synced: int) -> bytes:
    command, index, term = entry
    assert 0 < len(command) <= ENTRY_BYTES_MAX, len(command)
    assert index >= 1, index
    body = _HEADER.pack(_MARK, 0, len(command), synced, index, term)[_CHECKED_FROM:] + command
    return _HEADER.pack(_MARK, _crc(body, position), len(command), synced, index, term) + command


def _crc(body: bytes | memoryview, position: int) -> int:
    # Seeding with the position invalidates a record that is written to the wrong place.
    return crc32(body, position & 0xFFFF_FFFF)


def scan(data: bytes, path: str) -> Scan:
    """Decode a journal file; raise StorageCorruptError if its durable part is corrupt."""
    sealed = _sealed_length(data, path)
    entries: list[Entry] = []
    position = _FILE_HEADER.size
    durable = sealed
    while (record := _read(data, position)) is not None:
        _place(entries, record.entry, path)
        position = record.end
        durable = max(durable, record.synced)
    durable = max(durable, _synced_after(data, position))
    if position < durable:
        raise StorageCorruptError(
            f"{path}: corrupt at byte {position}. This is not an interrupted write, because "
            f"the first {durable} bytes were already synced to disk"
        )
    return Scan(entries, position, durable)


def _sealed_length(data: bytes, path: str) -> int:
    if len(data) < _FILE_HEADER.size:
        raise StorageCorruptError(
            f"{path}: the file has {len(data)} bytes, too short for its header"
        )
    magic, crc, version, sealed = _FILE_HEADER.unpack_from(data)
    if magic != MAGIC or crc != crc32(data[_FILE_CHECKED_FROM : _FILE_HEADER.size]):
        raise StorageCorruptError(f"{path}: the file header is corrupt")
    if version != VERSION:
        raise StorageCorruptError(
            f"{path}: unsupported journal format {version}, this version reads {VERSION}"
        )
    return int(sealed)


def _read(data: bytes, position: int) -> _Record | None:
    """Return the journal record at byte offset `position`, or None if it is invalid."""
    body = position + _HEADER.size
    if body > len(data):
        return None
    mark, crc, length, synced, index, term = _HEADER.unpack_from(data, position)
    end = body + length
    if mark != _MARK or not 0 < length <= ENTRY_BYTES_MAX or end > len(data):
        return None
    if crc != _crc(memoryview(data)[position + _CHECKED_FROM : end], position):
        return None
    return _Record(Entry(data[body:end], index, term), synced, end)


def _place(entries: list[Entry], entry: Entry, path: str) -> None:
    if entries:
        keep = entry.idx - entries[0].idx
        if not 0 < keep <= len(entries):
            raise StorageCorruptError(
                f"{path}: entry {entry.idx} does not follow {entries[-1].idx}; Raft log indexes "
                "must be consecutive"
            )
        del entries[keep:]
    entries.append(entry)


def _synced_after(data: bytes, position: int) -> int:
    """Return the highest synced file size noted in any record after byte offset `position`.

    Each journal record notes how much of the file had been fsynced when it was written.
    """
    proven = 0
    while (position := data.find(_MARK, position + 1)) != -1:
        record = _read(data, position)
        if record is not None:
            proven = max(proven, record.synced)
    return proven
