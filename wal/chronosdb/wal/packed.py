"""Packed segments: sealed segment files that are stored in compressed blocks (FORMAT.md).

A record cannot shrink, because LSNs count its bytes. Packing frees the space of bodies that were
replaced with zeros. Readers see the bytes of the plain file, so only this module knows the format.

A packed file is never changed. Whatever has to write to a segment calls `unpack` first.
"""

import errno
import re
import struct
import zlib
from contextlib import closing, suppress
from io import BytesIO
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple, cast, final

from chronosdb.wal import layout
from chronosdb.wal.crc import crc32c
from chronosdb.wal.disk import full_disk_is_clean
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES, SegmentHeader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from chronosdb.wal.disk import Disk, File

    # (byte count, file position) -> bytes; short only at the end of the file
    Pread = Callable[[int, int], bytes]

_MAGIC: Final = b"CHRP"
_VERSION: Final = 1
# Magic, version, tag, the size of the plain file and of this one. Followed by their CRC.
_FIELDS: Final = struct.Struct("<4sIIQQ")
_CRC: Final = struct.Struct("<I")
_TABLE_AT: Final = _FIELDS.size + _CRC.size
_POSITION: Final = struct.Struct("<Q")
# Whether a block's bytes are deflated, and how many runs of zeros are left out of them.
_BLOCK: Final = struct.Struct("<BH")
#: Reading one event takes a whole block.
BLOCK_BYTES: Final = 32 * 1024
#: DEFLATE without a checksum, because every record has one.
_RAW: Final = -zlib.MAX_WBITS
#: The share of a block's bytes that must not be exceeded once they are deflated.
_WORTHWHILE: Final = 0.8
#: Inflating zeros takes ten times as long as creating them, so long runs are stored as lengths.
_ZERO_RUN: Final = re.compile(b"(" + bytes(64) + b"+)")
_UNPACK_BYTES: Final = 64 * BLOCK_BYTES


class Packing(NamedTuple):
    """The header of a packed segment."""

    #: A number that the writer has chosen, to recognize its work.
    tag: int
    plain_bytes: int
    packed_bytes: int

    def encode(self) -> bytes:
        """Return the header with its checksum."""
        fields = _FIELDS.pack(_MAGIC, _VERSION, *self)
        return fields + _CRC.pack(crc32c(fields))


def read_packing(pread: Pread, known: Packing | None = None) -> Packing | None:
    """Return a segment file's packing, or None if it is plain.

    If its header is damaged, the file itself cannot tell. The result is then the `known` packing,
    which the caller has read earlier.
    """
    raw = _read_twice(pread, _TABLE_AT, 0)
    if len(raw) == _TABLE_AT:
        packing = Packing(*_FIELDS.unpack_from(raw)[2:])
        if packing.encode() == raw:
            return packing
    return None if known is None or is_plain(pread) else known


def is_plain(pread: Pread) -> bool:
    """Tell whether a file begins with the intact header of a plain segment."""
    try:
        SegmentHeader.decode(_read_twice(pread, SEGMENT_HEADER_BYTES, 0))
    except ValueError:
        return False
    return True


@final
class PackedReader:
    """Reads the plain bytes of a packed segment. Any thread may use it.

    A damaged block reads as zeros, which are no valid records, so that it is found and repaired like
    any other corruption. With `strict`, it raises OSError instead.
    """

    def __init__(self, pread: Pread, packing: Packing, *, strict: bool = False) -> None:
        self._pread = pread
        self._size = packing.plain_bytes
        self._strict = strict
        #: The block that was read last, and its number.
        self._last = b"", -1

    def pread(self, n: int, pos: int) -> bytes:
        """Read `n` bytes at `pos`; return fewer only at the end of the plain file."""
        stop = min(pos + n, self._size)
        if pos >= stop:
            return b""
        first, skipped = divmod(pos, BLOCK_BYTES)
        after = -(-stop // BLOCK_BYTES)
        block, last = self._last
        blocks = [block] if first == last else []
        blocks += self._blocks(first + len(blocks), after)
        blocks[-1] = blocks[-1][: stop - (after - 1) * BLOCK_BYTES]
        blocks[0] = blocks[0][skipped:]
        return b"".join(blocks)

    def _blocks(self, first: int, after: int) -> Iterator[bytes]:
        for number, packed in enumerate(self._stored(first, after), first):
            size = min(BLOCK_BYTES, self._size - number * BLOCK_BYTES)
            if len(block := _unpacked(packed)) == size:
                self._last = block, number
                yield block
            elif self._strict:
                raise OSError(errno.EIO, f"block {number} of a packed segment is damaged")
            else:
                yield bytes(size)

    def _stored(self, first: int, after: int) -> list[bytes]:
        """Read consecutive blocks as they are stored. One that cannot be read is empty."""
        if not (count := after - first):
            return []
        table_bytes = _POSITION.size * (count + 1)
        table = _read_twice(self._pread, table_bytes, _TABLE_AT + _POSITION.size * first)
        if len(table) == table_bytes:
            bounds = [position for (position,) in _POSITION.iter_unpack(table)]
            sizes = [stop - start for start, stop in pairwise(bounds)]
            is_inside = bounds[-1] < 2 * self._size + BLOCK_BYTES
            if is_inside and min(sizes) > 0 and max(sizes) < 2 * BLOCK_BYTES:
                data = _read_twice(self._pread, sum(sizes), bounds[0])
                if len(data) == sum(sizes):
                    return list(map(BytesIO(data).read, sizes))
        if count == 1:
            return [b""]
        return [self._stored(number, number + 1)[0] for number in range(first, after)]


def _packed(block: bytes) -> bytes:
    """Leave out a block's runs of zeros, and compress the rest if that pays for inflating it."""
    parts = _ZERO_RUN.split(block)
    lengths = struct.pack(f"<{len(parts) - 1}H", *map(len, parts[:-1]))
    rest = b"".join(parts[::2])
    deflated = zlib.compress(rest, 1, _RAW)
    is_deflated = len(deflated) < _WORTHWHILE * len(rest)
    return _BLOCK.pack(is_deflated, len(parts) // 2) + lengths + (deflated if is_deflated else rest)


def _unpacked(packed: bytes) -> bytes:
    """Return a block's plain bytes, or others if it is damaged."""
    try:
        is_deflated, runs = _BLOCK.unpack_from(packed)
        lengths = struct.unpack_from(f"<{2 * runs}H", packed, _BLOCK.size)
        data = packed[_BLOCK.size + 4 * runs :]
        rest = BytesIO(zlib.decompress(data, _RAW, BLOCK_BYTES) if is_deflated else data)
    except struct.error, zlib.error:
        return b""
    if sum(lengths) > BLOCK_BYTES:
        return b""
    parts = [b""] * len(lengths)
    parts[::2] = map(rest.read, lengths[::2])
    parts[1::2] = map(bytes, lengths[1::2])
    return b"".join([*parts, rest.read()])


@final
class PackedWriter:
    """Writes a packed segment, given the bytes of the plain one in order. Methods raise OSError."""

    def __init__(self, file: File, tag: int, plain_bytes: int) -> None:
        self._file = file
        self._tag = tag
        self._plain_bytes = plain_bytes
        blocks = -(-plain_bytes // BLOCK_BYTES)
        #: The position of each block, and then that of the next one.
        self._table = [_TABLE_AT + _POSITION.size * (blocks + 1)]
        self._rest = b""
        self._added = 0

    @property
    def file_bytes(self) -> int:
        """The size of the file so far."""
        return self._table[-1]

    def add(self, plain: bytes) -> None:
        """Add the next bytes, and write the blocks that they complete."""
        self._added += len(plain)
        data = self._rest + plain
        stop = (
            len(data) if self._added == self._plain_bytes else len(data) - len(data) % BLOCK_BYTES
        )
        self._rest = data[stop:]
        position = self.file_bytes
        blocks = []
        for at in range(0, stop, BLOCK_BYTES):
            blocks.append(_packed(data[at : at + BLOCK_BYTES]))
            self._table.append(self.file_bytes + len(blocks[-1]))
        if blocks:
            self._file.pwrite([b"".join(blocks)], position)

    def finish(self) -> Packing:
        """Write the header and the table, once all bytes are added. The caller syncs the file."""
        assert self._added == self._plain_bytes
        packing = Packing(self._tag, self._plain_bytes, self.file_bytes)
        self._file.pwrite([packing.encode(), b"".join(map(_POSITION.pack, self._table))], 0)
        return packing


@final
class _PackedFile:
    """An open packed segment, with the reading half of `File`."""

    def __init__(self, file: File, packing: Packing, *, strict: bool) -> None:
        self.is_scarce = file.is_scarce
        self.fd = -1
        self.pread = PackedReader(file.pread, packing, strict=strict).pread
        self.size = lambda: packing.plain_bytes
        self.close = file.close


def open_segment(
    disk: Disk, path: str, known: Packing | None = None, *, strict: bool = False
) -> File:
    """Open a segment file for reading its plain bytes. `known` is as in `read_packing`."""
    file = disk.open(path, create=False, writable=False)
    return as_plain(file, read_packing(file.pread, known), strict=strict)


def as_plain(file: File, packing: Packing | None, *, strict: bool = False) -> File:
    """Return an open segment file as one that has its plain bytes, and is only to be read."""
    return file if packing is None else cast("File", _PackedFile(file, packing, strict=strict))


def packing_of(disk: Disk, path: str) -> Packing | None:
    """Return the packing of the segment file at `path`, or None if it has no packed header."""
    with closing(disk.open(path, create=False, writable=False)) as file:
        return read_packing(file.pread)


def unpack(disk: Disk, directory: str, header: SegmentHeader, packing: Packing) -> None:
    """Replace a packed segment with its plain form, atomically and durably.

    Damaged blocks become zeros, but the plain file always has its `header`.

    Raises:
        DiskFull: nothing changed.
        OSError: the file is in either form.
    """
    path = layout.segment_path(directory, header.start.lsn)
    temporary = f"{path}.plain{layout.TEMPORARY_SUFFIX}"
    with full_disk_is_clean(f"unpack {path}"), closing(open_segment(disk, path, packing)) as source:
        try:
            _write_plain(disk, source, header, temporary)
            disk.rename(temporary, path)
        except OSError:
            with suppress(OSError):
                disk.unlink(temporary)
            raise
    disk.fsync_dir(directory)


def _write_plain(disk: Disk, source: File, header: SegmentHeader, target: str) -> None:
    with closing(disk.open(target, True)) as file:
        file.truncate(0)
        for at in range(0, source.size(), _UNPACK_BYTES):
            file.pwrite([source.pread(_UNPACK_BYTES, at)], at)
        file.pwrite([header.encode()], 0)
        file.fdatasync()


def _read_twice(pread: Pread, n: int, pos: int) -> bytes:
    """Read bytes, or return none if they lie in a bad sector. One EIO may be transient."""
    for _ in range(2):
        try:
            return pread(n, pos)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
    return b""
