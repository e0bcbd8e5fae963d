"""A copy of a sealed segment in which some records have other bodies of the same length.

Every record keeps its LSN, so the sidecar stays valid, and replicas agree on positions in the log
whether or not they have made the same change. The copy replaces the segment by one rename.
"""

import errno
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final, TypeAlias, final

from chronosdb.wal import layout
from chronosdb.wal.codec import encode_group
from chronosdb.wal.errors import DiskFull
from chronosdb.wal.packed import PackedWriter, Packing, open_segment
from chronosdb.wal.record import Draft, Point, Record
from chronosdb.wal.segment import file_position

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from chronosdb.wal.disk import Disk, File
    from chronosdb.wal.segment import SegmentInfo

#: A record with its new body, or None for a chance to pause.
Change: TypeAlias = tuple[Record, bytes] | None

_STEP_BYTES: Final = 256 * 1024
#: The copy is synced in pieces, so that the log's own fsync never waits behind many dirty pages.
_PIECE_BYTES: Final = 2 * 1024 * 1024


@final
class _PlainWriter:
    """Writes a plain segment, with the interface of `PackedWriter`."""

    def __init__(self, file: File) -> None:
        self._file = file
        self.file_bytes = 0

    def add(self, plain: bytes) -> None:
        self._file.pwrite([plain], self.file_bytes)
        self.file_bytes += len(plain)

    def finish(self) -> None:
        pass


@final
class SegmentCopy:
    """An unfinished copy, made by `Log.copy_segment`. All methods do blocking I/O."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        segment: SegmentInfo,
        cuts: int,
        tag: int | None,
        *,
        original: Packing | None,
        spendable: Callable[[], int],
    ) -> None:
        """With a `tag`, the copy is packed. `original` is the packing of the segment itself.

        `spendable` returns the free disk space beyond the reserve.
        """
        self._original = original
        self._spendable = spendable
        self.segment = segment
        #: How often the log had been truncated or reset when the copy began.
        self.cuts = cuts
        self.target = layout.segment_path(directory, segment.start.lsn)
        self.path = self.target + layout.TEMPORARY_SUFFIX
        #: Set by `build`, if the copy is packed.
        self.packing: Packing | None = None
        self._disk = disk
        self._tag = tag
        self._file = disk.open(self.path, create=True)

    def build(self, changes: Iterable[Change]) -> Iterator[int]:
        """Write the copy and make it durable, for `Log.install`. Raises OSError or DiskFull.

        `changes` are in the order of their records. Between steps, this yields the number of the
        segment's bytes that the last one has copied.
        """
        file = self._file
        file.truncate(0)
        size = self._position(self.segment.end.lsn)
        writer = _PlainWriter(file) if self._tag is None else PackedWriter(file, self._tag, size)
        step: list[bytes] = []
        nbytes = 0
        synced = 0
        for piece in self._pieces(changes, size):
            step.append(piece)
            nbytes += len(piece)
            if nbytes >= _STEP_BYTES or not piece:
                if self._spendable() < 0:
                    raise DiskFull("no space to copy a segment: free disk space")
                if nbytes:
                    writer.add(b"".join(step))
                if writer.file_bytes - synced >= _PIECE_BYTES:
                    file.fdatasync()
                    synced = writer.file_bytes
                yield nbytes
                step = []
                nbytes = 0
        self.packing = writer.finish()
        file.fdatasync()

    def close(self) -> None:
        """Delete the copy unless it was installed. If that fails, the log's next open deletes it."""
        self._file.close()
        with suppress(OSError):
            self._disk.unlink(self.path)

    def _pieces(self, changes: Iterable[Change], size: int) -> Iterator[bytes]:
        """Yield the copy's bytes. An empty piece stands for a pause, and one comes last."""
        with closing(open_segment(self._disk, self.target, self._original, strict=True)) as source:
            at = 0
            for change in changes:
                if change is None:
                    yield b""
                    continue
                record, body = change
                assert at <= self._position(record.lsn) < size
                yield from _read(source, at, self._position(record.lsn))
                yield _encoded(record, body)
                at = self._position(record.next_lsn)
            yield from _read(source, at, size)
        yield b""

    def _position(self, lsn: int) -> int:
        return file_position(self.segment.start.lsn, lsn)


def _read(source: File, start: int, stop: int) -> Iterator[bytes]:
    for at in range(start, stop, _STEP_BYTES):
        size = min(_STEP_BYTES, stop - at)
        if len(data := source.pread(size, at)) < size:
            raise OSError(errno.EIO, "the segment file ends early")
        yield data


def _encoded(record: Record, body: bytes) -> bytes:
    """Encode a record with another body."""
    assert len(body) == len(record.body)
    counts = record.offsets, record.positions, record.epoch
    draft = Draft(record.kind, record.ts_ms, [body], *counts)
    start = Point(record.lsn, record.offset, record.position, record.ts_ms)
    buffers, _, _ = encode_group([draft], start, record.synced_lsn)
    return b"".join(buffers)
