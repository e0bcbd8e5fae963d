"""Reading the commit journal after a crash, and writing its entries to their logs."""

import errno
from contextlib import closing
from dataclasses import dataclass, field
from posixpath import abspath
from typing import TYPE_CHECKING, Any, NamedTuple, cast, final

from chronosdb.wal import layout
from chronosdb.wal.errors import CorruptRecord, LogCorrupt, LogMissing, WrongLog
from chronosdb.wal.fail_stop import FailStop
from chronosdb.wal.inventory import take_inventory
from chronosdb.wal.journal import ENTRIES_KIND, ENTRY, JOURNAL_ID
from chronosdb.wal.layout import DataDir
from chronosdb.wal.log import Log
from chronosdb.wal.options import LogOptions
from chronosdb.wal.packed import is_plain, read_packing
from chronosdb.wal.sectors import SectorReader
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES, file_position
from chronosdb.wal.segment_reader import Gap, SegmentReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from chronosdb.wal.disk import Disk, File
    from chronosdb.wal.record import Record

_OPTIONS = LogOptions()
OBSOLETE_SUFFIX = ".obsolete"


class Write(NamedTuple):
    """Consecutive records of one segment."""

    base_lsn: int
    lsn: int
    data: bytearray


@dataclass(slots=True)
class JournalContent:
    """What a journal holds for each log, by the name of the log's directory."""

    writes: dict[str, list[Write]] = field(default_factory=dict)
    committed_lsns: dict[str, int] = field(default_factory=dict)
    #: The end of the journal's last valid record.
    end_lsn: int = 0
    #: Why entries may be missing; empty if the journal is whole.
    damage: str = ""

    def add(self, record: Record, voids: dict[str, int]) -> None:
        """Add the entries of a journal record, except those numbered below their log's void mark."""
        body = record.body
        at = 0
        for number in range(record.offset, record.offset + record.offsets):
            base_lsn, lsn, committed_lsn, nbytes, name_bytes = ENTRY.unpack_from(body, at)
            start = at + ENTRY.size + name_bytes
            name = str(body[start - name_bytes : start], "utf-8")
            at = start + nbytes
            if number < voids.get(name, 0):
                continue
            writes = self.writes.setdefault(name, [])
            last = writes[-1] if writes else None
            if last is not None and (last.base_lsn, last.lsn + len(last.data)) == (base_lsn, lsn):
                last.data.extend(body[start:at])
            else:
                writes.append(Write(base_lsn, lsn, bytearray(body[start:at])))
            self.committed_lsns[name] = committed_lsn


def read_journal(
    disk: Disk, directory: str, start_lsn: int = 0, synced_lsn: int = 0, *, sync: bool = False
) -> JournalContent:
    """Read the valid entries from `start_lsn` on, also those of a damaged journal.

    The caller knows that the journal was durable up to `synced_lsn`. With `sync`, the journal is
    first made durable, as it must be before a replay.
    """
    content = JournalContent(end_lsn=start_lsn)
    names = disk.listdir(directory) if disk.exists(directory) else []
    voids = {name: entry for entry, name in filter(None, map(layout.void_mark, names))}
    try:
        for record in _records(disk, directory, sync=sync and bool(names)):
            _take(content, record, start_lsn, voids)
    except LogMissing:
        pass
    except (LogCorrupt, CorruptRecord, WrongLog) as error:
        why = error.recovery.corruption[0] if isinstance(error, LogCorrupt) else str(error)
        content = JournalContent(end_lsn=start_lsn, damage=why)
        for record in _salvaged(disk, directory):
            _take(content, record, start_lsn, voids)
    if content.end_lsn < synced_lsn and not content.damage:
        content.damage = f"it ends at lsn {content.end_lsn}, but was synced up to {synced_lsn}"
    return content


def _take(content: JournalContent, record: Record, start_lsn: int, voids: dict[str, int]) -> None:
    if record.lsn >= start_lsn:
        content.end_lsn = record.next_lsn
        if record.kind == ENTRIES_KIND:
            content.add(record, voids)


def _records(disk: Disk, directory: str, *, sync: bool) -> Iterator[Record]:
    if sync and not take_inventory(disk, directory).bases:
        sync = False  # Opening for writing would create a log.
    log = Log.open(disk, directory, _OPTIONS, log_id=JOURNAL_ID, writable=sync)
    with closing(log):
        if log.recovery.corruption:
            raise LogCorrupt(log.recovery)
        yield from log.scan()


def _salvaged(disk: Disk, directory: str) -> Iterator[Record]:
    for base_lsn in take_inventory(disk, directory).bases:
        path = layout.segment_path(directory, base_lsn)
        with closing(disk.open(path, create=False, writable=False)) as file:
            reader = SegmentReader(SectorReader(file, base_lsn).pread, base_lsn)
            stop = base_lsn + file.size() - SEGMENT_HEADER_BYTES
            items = reader.walk(base_lsn, stop, _OPTIONS.scan_bytes)
            yield from (item for item in items if not isinstance(item, Gap))


def missing_segments(disk: Disk, data_dir: DataDir, content: JournalContent) -> list[str]:
    """Return the logs that lack a segment with entries, unless retention has deleted that segment."""
    missing = []
    for name, writes in content.writes.items():
        files = take_inventory(disk, data_dir.partition(name))
        if any(files.start_lsn <= one.base_lsn not in files.bases for one in writes):
            missing.append(name)
    return missing


def replay(disk: Disk, data_dir: DataDir, content: JournalContent) -> list[str]:
    """Write a journal's entries to their logs, and sync those. Safe to repeat.

    Returns the logs that lost records because a bad sector could not be written. Entries of missing
    segments are skipped, so ask `missing_segments` first.

    Raises:
        LogFailed: another write, or an fsync, failed.
    """
    lost = []
    for name, writes in content.writes.items():
        directory = data_dir.partition(name)
        with FailStop(directory):
            if not _replay_log(disk, directory, writes, careful=bool(content.damage)):
                lost.append(name)
    return lost


def _replay_log(disk: Disk, directory: str, writes: list[Write], *, careful: bool) -> bool:
    for base_lsn in dict.fromkeys(write.base_lsn for write in writes):
        path = layout.segment_path(directory, base_lsn)
        if disk.exists(path):
            with closing(disk.open(path, create=False)) as file:
                if _may_be_packed(disk, directory, base_lsn, file):
                    continue
                is_whole = _write_all(file, base_lsn, writes, careful=careful)
                file.fdatasync()
            if not is_whole:
                return False
    return True


def _may_be_packed(disk: Disk, directory: str, base_lsn: int, file: File) -> bool:
    """Tell whether a segment is packed, or is sealed and has a damaged header that could hide that.

    Such a file must not be written to. It needs no entries: it was durable before it was sealed.
    """
    if read_packing(file.pread) is not None:
        return True
    return not is_plain(file.pread) and any(
        base > base_lsn for base in take_inventory(disk, directory).bases
    )


def _write_all(file: File, base_lsn: int, writes: list[Write], *, careful: bool) -> bool:
    """Write one segment's share of `writes`. Stop and return False at one that cannot be written."""
    valid_lsn = base_lsn
    try:
        for write in writes:
            if write.base_lsn == base_lsn:
                if careful and not _fits(file, write, valid_lsn):
                    return False
                file.pwrite([bytes(write.data)], file_position(base_lsn, write.lsn))
                valid_lsn = write.lsn + len(write.data)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return False
    return True


def _fits(file: File, write: Write, valid_lsn: int) -> bool:
    """Tell whether entries of a damaged journal follow valid records and replace only zeros.

    Earlier entries may be missing, and the journal may be an outdated copy. The segment is known to
    be valid below `valid_lsn`.
    """
    old = file.pread(len(write.data), file_position(write.base_lsn, write.lsn))
    if int.from_bytes(old, "little") & ~int.from_bytes(write.data, "little"):
        return False
    reader = SegmentReader(file.pread, write.base_lsn)
    try:
        for _ in reader.scan(valid_lsn, write.lsn, _OPTIONS.scan_bytes):
            pass
    except CorruptRecord:
        return False
    return True


def remove_journal(disk: Disk, directory: str) -> None:
    """Delete a journal atomically, or finish deleting one. Needs no disk space."""
    obsolete = directory + OBSOLETE_SUFFIX
    _remove_directory(disk, obsolete)
    if disk.exists(directory):
        disk.rename(directory, obsolete)
        disk.fsync_dir(layout.parent(directory))
        _remove_directory(disk, obsolete)


def _remove_directory(disk: Disk, directory: str) -> None:
    if disk.exists(directory):
        for name in disk.listdir(directory):
            disk.unlink(layout.join(directory, name))
        disk.fsync_dir(directory)
        disk.rmdir(directory)
        disk.fsync_dir(layout.parent(directory))


def read_live(
    disk: Disk, data_dir: DataDir, bounds: Callable[[], tuple[int, int]] = lambda: (0, 0)
) -> JournalContent:
    """Read a journal whose node may be running, and may delete segments meanwhile.

    `bounds` returns the present `start_lsn` and `synced_lsn` for `read_journal`.
    """
    for _ in range(3):
        try:
            if not (content := read_journal(disk, data_dir.journal, *bounds())).damage:
                return content
        except FileNotFoundError:
            continue
    return read_journal(disk, data_dir.journal, *bounds())


def with_journal(disk: Disk, read: Callable[[Disk, DataDir], JournalContent] = read_live) -> Disk:
    """Return a view of `disk` in which segments opened for reading include their journal entries.

    Tools read the logs of a killed or running node through it, without changing a file. Each
    journal is read once, with `read`.
    """
    return disk if isinstance(disk, _JournalView) else cast("Disk", _JournalView(disk, read))


@final
class _JournalView:
    def __init__(self, disk: Disk, read: Callable[[Disk, DataDir], JournalContent]) -> None:
        self._disk = disk
        self._read = read
        self._journals: dict[str, JournalContent] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name)

    def open(self, path: str, create: bool, *, writable: bool = True) -> File:
        log = layout.parent(abspath(path))
        base_lsn = layout.segment_base(layout.base_name(path))
        data_dir = _data_dir_of(log)
        if writable or base_lsn is None or data_dir is None:
            return self._disk.open(path, create=create, writable=writable)
        if data_dir.path not in self._journals:
            self._journals[data_dir.path] = self._read(self._disk, data_dir)
        content = self._journals[data_dir.path]
        file = self._disk.open(path, create=create, writable=False)
        writes = content.writes.get(layout.base_name(log))
        if writes and not _may_be_packed(self._disk, log, base_lsn, file):
            file = cast("File", _PatchedFile(file))
            _write_all(file, base_lsn, writes, careful=bool(content.damage))
        return file


def _data_dir_of(log_directory: str) -> DataDir | None:
    """Return the data directory whose journal may have entries for a log, if there is one."""
    partitions = layout.parent(log_directory)
    data_dir = DataDir(layout.parent(partitions))
    return data_dir if data_dir.partitions == partitions else None


@final
class _PatchedFile:
    """A segment file whose writes stay in memory."""

    def __init__(self, file: File) -> None:
        self._file = file
        self._patches: list[tuple[int, bytes]] = []
        self.is_scarce = file.is_scarce
        self.fd = -1
        self.close = file.close

    def pwrite(self, buffers: Sequence[bytes | memoryview], pos: int) -> None:
        self._patches.append((pos, b"".join(buffers)))

    def pread(self, n: int, pos: int) -> bytes:
        data = bytearray(self._file.pread(n, pos))
        for at, patch in self._patches:
            start, stop = max(at, pos), min(at + len(patch), pos + n)
            if start < stop:
                data += bytes(max(0, stop - pos - len(data)))
                data[start - pos : stop - pos] = patch[start - at : stop - at]
        return bytes(data)

    def size(self) -> int:
        return max([self._file.size(), *(at + len(patch) for at, patch in self._patches)])
