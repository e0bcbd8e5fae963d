"""The commit journal: one write and one fsync that make new records of many logs durable.

The journal is itself a log. Each of its records holds the entries of one commit, and each entry is
a copy of some records with their place in a segment file. The logs get the same bytes later, in
large writes, and the journal's older segments are then deleted. See FORMAT.md.
"""

import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Final, final

from chronosdb.wal import layout
from chronosdb.wal.disk import full_disk_is_clean
from chronosdb.wal.fail_stop import FailStop
from chronosdb.wal.inventory import mark_start, remove_dropped, take_inventory
from chronosdb.wal.log import Log
from chronosdb.wal.options import KIB, MIB, LogOptions
from chronosdb.wal.record import HEADER_BYTES, SEAL_KIND, Draft, Point

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from chronosdb.wal.disk import Disk, File
    from chronosdb.wal.record import Record

JOURNAL_ID: Final = b"chronos.journal."
ENTRIES_KIND: Final = 1
#: The segment's base LSN, the records' LSN, the committed LSN, their size, the name's length.
ENTRY: Final = struct.Struct("<QQQIB")
#: Larger groups go straight to their log: writing them twice costs more than their own fsync.
ENTRY_BYTES_MAX: Final = 64 * KIB
#: A larger journal must accept nothing. This bounds the staged records in memory, and a replay.
JOURNAL_BYTES_MAX: Final = 64 * MIB
#: The bounds of the space that is allocated ahead, which limits the size of one commit.
_AHEAD_MIN: Final = 32 * KIB
_AHEAD_MAX: Final = 4 * MIB
#: The most that an entry, an empty entry before it and their journal record add to the records.
_OVERHEAD: Final = HEADER_BYTES + 2 * (ENTRY.size + 255)


@final
class Journal:
    """The journal's writer.

    One thread at a time may use it, with these exceptions: others may call `void` and `drop_before`,
    and after `cut`, one may stage entries while another commits and a third is in `allocate_ahead`.
    None of those three may overlap with `reserve`, `seal`, `forget_before` or `clear`.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        options: LogOptions,
        start_lsn: int,
        *,
        on_synced: Callable[[int], None],
        remove: Callable[[int], None],
    ) -> None:
        """Prepare a new journal, whose directory the first `reserve` creates.

        `options` are those of the logs; the journal stops growing well before they do, so that it
        has given its space back by the time that they need it. `on_synced` is called after each
        fsync, and `remove` must delete the directory. Both get the journal's end LSN.
        """
        self._disk = disk
        self._directory = directory
        self._options = LogOptions(
            disk_reserve_bytes=options.disk_reserve_bytes + JOURNAL_BYTES_MAX,
            disk_floor_bytes=options.disk_floor_bytes,
            index_interval_bytes=MIB,
            allocate_min_bytes=_AHEAD_MIN,
            allocate_max_bytes=_AHEAD_MAX,
        )
        self._start_lsn = start_lsn
        self._log: Log | None = None
        self._on_synced = on_synced
        self._remove = remove
        #: The size of the journal's records. Any thread may read it.
        self.nbytes = 0
        self._buffers: list[bytes] = []
        self._ends: list[tuple[Log, int]] = []
        # The commit under way: where its entries end, and its record until that is written.
        self._committing: list[tuple[Log, int]] = []
        self._unwritten: Draft | None = None
        # Where the staged entries and the allocated space end. Invariant: the first is not above the
        # second, so no commit finds the disk full.
        self._staged_lsn = self._reserved_lsn = 0
        self._ahead = _AHEAD_MIN
        self._next_entry = 0
        # The number after the last entry of each log that has entries, by the log's directory.
        self._entry_ends: dict[str, int] = {}

    @property
    def is_low(self) -> bool:
        """Whether `reserve` should allocate more space."""
        return self._reserved_lsn - self._staged_lsn < self._ahead // 2

    @property
    def is_running_low(self) -> bool:
        """Whether `allocate_ahead` should do so, before commits have to wait for `reserve`."""
        return self._log is not None and self._log.is_running_low(self._ahead // 2)

    def has_room(self, nbytes: int) -> bool:
        """Return whether an entry of `nbytes` fits into the allocated space."""
        return self._staged_lsn + nbytes + _OVERHEAD <= self._reserved_lsn

    def note_shortage(self, nbytes: int) -> None:
        """Note that an entry of `nbytes` did not fit, so that `reserve` may allocate more."""
        if self._ends or nbytes > self._ahead // 4:
            self._ahead = min(2 * self._ahead, _AHEAD_MAX)

    def append(self, log: Log, drafts: Sequence[Draft], committed_lsn: int) -> list[Record]:
        """Stage records that `has_room` and `Log.can_stage` allow, until the next commit.

        `committed_lsn` is stored with them, and a replay reports the highest of each log.
        """
        records, raw = log.stage(drafts)
        self._add(log, records[0].lsn, raw, committed_lsn)
        return records

    def copy(self, log: Log, raw: bytes, committed_lsn: int) -> list[Record] | None:
        """Stage encoded records as `append` does; see `Log.stage_copy`."""
        records = log.stage_copy(raw)
        if records is not None:
            self._add(log, records[0].lsn, raw, committed_lsn)
        return records

    def cut(self) -> None:
        """Make the staged entries a commit, unless one is under way. Later ones form the next."""
        if not self._committing:
            self._unwritten = Draft(ENTRIES_KIND, 0, self._buffers, len(self._ends))
            self._committing = self._ends
            self._buffers = []
            self._ends = []

    def commit(self) -> None:
        """Write a commit unless `begin_commit` has, and sync it. May raise LogFailed."""
        assert self._log is not None
        if self._unwritten is not None or (self._ends and not self._committing):
            self.begin_commit()
        self._log.sync()
        self._confirm()

    def begin_commit(self) -> File:
        """Write a commit, and return the file for the caller to sync."""
        self.cut()
        draft = self._unwritten
        assert self._log is not None and draft is not None  # noqa: PT018
        self._unwritten = None
        return self._log.begin_commit(draft)

    def end_commit(self, error: BaseException | None) -> None:
        """Take the outcome of the caller's fdatasync. Raise LogFailed if that is an error."""
        assert self._log is not None
        self._log.end_commit(error)
        self._confirm()

    def _confirm(self) -> None:
        for log, end_lsn in self._committing:
            log.confirm(end_lsn)
        self._committing = []

    def reserve(self) -> None:
        """Allocate space for the next commits. Does blocking I/O.

        Raises:
            DiskFull: the journal remains usable, with the space that it had.
            LogFailed: the disk failed.
        """
        if self._log is None:
            with FailStop(self._directory), full_disk_is_clean("create the journal"):
                log = Log.open(self._disk, self._directory, self._options, log_id=JOURNAL_ID)
            if log.end_lsn < self._start_lsn:
                log.reset(Point(self._start_lsn, self._next_entry, 0, 0))
            log.on_synced = lambda lsn, _epoch: self._on_synced(lsn)
            self._log = log
        try:
            self._log.reserve(self._ahead)
        finally:
            self._staged_lsn = self._log.end_lsn
            self._reserved_lsn = self._log.reserved_lsn

    def allocate_ahead(self) -> None:
        """Allocate more space while commits go on. Does blocking I/O, and may raise LogFailed."""
        assert self._log is not None
        self._log.allocate_ahead(max(self._ahead, min(self.nbytes // 4, _AHEAD_MAX)))
        self._reserved_lsn = self._log.reserved_lsn

    def seal(self) -> Point:
        """Begin a new segment, and return where it starts. Raises as `reserve`."""
        assert self._log is not None
        # After the trim, this record tells a replay how far the journal had come.
        record = self._log.begin_segment(Draft(SEAL_KIND, 0, []))
        self.nbytes += record.nbytes
        self._staged_lsn = record.next_lsn
        self.allocate_ahead()
        return Point(record.lsn, record.offset, 0, 0)

    def drop_before(self, start: Point) -> None:
        """Delete the segments before `start`, whose logs were all synced. Raises as `reserve`."""
        with FailStop(self._directory):
            mark_start(self._disk, self._directory, start.lsn)
            remove_dropped(self._disk, self._directory, take_inventory(self._disk, self._directory))
            for name in self._disk.listdir(self._directory):
                if (mark := layout.void_mark(name)) is not None and mark[0] <= start.offset:
                    self._disk.unlink(layout.join(self._directory, name))

    def forget_before(self, start: Point) -> None:
        """Stop counting the segments that `drop_before` has deleted. Does no I/O."""
        assert self._log is not None
        self._log.forget_before(start.lsn)
        self.nbytes = self._log.end_lsn - self._log.start_lsn
        for directory in [d for d, end in self._entry_ends.items() if end <= start.offset]:
            del self._entry_ends[directory]

    def clear(self) -> None:
        """Delete the journal, whose logs were all synced. Does blocking I/O, but needs no space."""
        if self._log is not None:
            self._start_lsn = self._log.end_lsn
            self._log.write_back()  # This only closes its files.
            with FailStop(self._directory):
                self._remove(self._start_lsn)
        self._log = None
        self.nbytes = self._staged_lsn = self._reserved_lsn = 0
        self._ahead = _AHEAD_MIN
        self._entry_ends.clear()

    def void(self, directory: str) -> None:
        """Keep a replay from writing the present entries of a log. Does blocking I/O.

        Any thread that has the log to itself may call this, once the log needs none of them.

        Raises:
            DiskFull: nothing changed.
        """
        if (end := self._entry_ends.get(directory)) is not None:
            path = layout.void_mark_path(self._directory, end, layout.base_name(directory))
            with suppress(FileNotFoundError):  # `clear` has just made all entries obsolete.
                with full_disk_is_clean("create a mark in the journal"):
                    self._disk.open(path, create=True).close()
                self._disk.fsync_dir(self._directory)

    def _add(self, log: Log, lsn: int, raw: bytes, committed_lsn: int) -> None:
        name = log.name
        head = ENTRY.pack(log.last_base_lsn, lsn, committed_lsn, len(raw), len(name))
        nbytes = ENTRY.size + len(name) + len(raw) + (0 if self._ends else HEADER_BYTES)
        if raw and self._staged_lsn + nbytes - len(raw) == lsn:
            # The copies would lie at their own LSNs. If this commit were torn, recovery would take
            # them for later records of the journal, and report damage. An empty entry moves them.
            self._add(log, lsn, b"", committed_lsn)
            self._add(log, lsn, raw, committed_lsn)
            return
        self._staged_lsn += nbytes
        self.nbytes += nbytes
        self._buffers += (head, name, raw)
        self._ends.append((log, lsn + len(raw)))
        self._entry_ends[log.directory] = self._next_entry = self._next_entry + 1
