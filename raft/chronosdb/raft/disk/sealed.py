"""A container format for small files: magic number, checksum, version and payload."""

import struct
from zlib import crc32

from chronosdb.raft.errors import StorageCorruptError

#: magic, crc32 of all that follows it, version, payload length
_HEADER = struct.Struct("<8sIIQ")
_CHECKED_FROM = 12


def seal(magic: bytes, version: int, payload: bytes) -> bytes:
    """Wrap `payload` in a checksummed header. `magic` must be 8 bytes long."""
    assert len(magic) == 8, magic
    unchecked = _HEADER.pack(magic, 0, version, len(payload)) + payload
    crc = crc32(memoryview(unchecked)[_CHECKED_FROM:])
    return _HEADER.pack(magic, crc, version, len(payload)) + payload


def unseal(magic: bytes, version: int, data: bytes, path: str) -> bytes:
    """Verify a file's header and checksum and return its payload; raises StorageCorruptError."""
    if len(data) < _HEADER.size:
        raise StorageCorruptError(
            f"{path}: the file has {len(data)} bytes, too short for its header"
        )
    found_magic, crc, found_version, length = _HEADER.unpack_from(data)
    if found_magic != magic:
        raise StorageCorruptError(f"{path}: wrong file type (starts with {found_magic!r})")
    if length != len(data) - _HEADER.size or crc != crc32(memoryview(data)[_CHECKED_FROM:]):
        raise StorageCorruptError(f"{path}: the file is corrupt: its length or checksum is wrong")
    if found_version != version:
        raise StorageCorruptError(
            f"{path}: unsupported file format {found_version}, this version reads {version}"
        )
    return data[_HEADER.size :]
