"""An append-only log of opaque records, stored in segment files.

One thread at a time may write, while any number of threads use the `ReadableLog` methods. There are
no locks; log_reader.py explains why that is safe.

Records reach the disk in one of two ways. `append` and `copy` write them, and `sync` makes them
durable. `stage` and `stage_copy` keep them in memory, the journal (journal.py) makes them durable,
and the next write, `sync` or `write_back` moves them to the file. Staging may go on while another
thread is in `write_back` or `allocate_ahead`.
"""

import errno
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, final

from chronosdb.wal import layout
from chronosdb.wal.codec import encode_group
from chronosdb.wal.copying import journal_cuts, next_piece, records_in
from chronosdb.wal.errors import (
    CorruptRecord,
    DiskFull,
    LogClosed,
    LogCorrupt,
    LogMissing,
    OutOfRange,
    UnreadableTail,
)
from chronosdb.wal.fail_stop import FailStop
from chronosdb.wal.index import SparseIndex
from chronosdb.wal.inspection import inspect_log
from chronosdb.wal.inventory import mark_start, remove_dropped, take_inventory
from chronosdb.wal.log_reader import LogReader
from chronosdb.wal.packed import unpack
from chronosdb.wal.readable import ReadableLog
from chronosdb.wal.record import SEAL_KIND, Point
from chronosdb.wal.repair import (
    find_hole,
    padding_for_bad_blocks,
    replacement_records,
    write_in_place,
)
from chronosdb.wal.scrub import scrub_step
from chronosdb.wal.segment import LOG_ID_BYTES, SegmentHeader, create_segment, file_position
from chronosdb.wal.segment_copy import SegmentCopy
from chronosdb.wal.segment_writer import SegmentWriter
from chronosdb.wal.sidecar import write_sidecar
from chronosdb.wal.truncation import (
    begin_reset,
    clear_cut_marks,
    finish_reset,
    mark_cut,
    remove_above,
)
from chronosdb.wal.view import Segment, View

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from chronosdb.wal.disk import Disk, File
    from chronosdb.wal.inspection import Inspection
    from chronosdb.wal.options import LogOptions
    from chronosdb.wal.record import Draft, Record
    from chronosdb.wal.recovery import Recovery
    from chronosdb.wal.segment_reader import Gap

_ORIGIN = Point(lsn=0, offset=0, position=0, ts_ms=0)
#: A sidecar has up to 1/128 of its segment's size. It is rewritten when the segment has grown by as much.
_UNINDEXED_FRACTION = 128


@final
class Log(ReadableLog):
    """An append-only log in one directory. Create it with `open`."""

    def __init__(
        self, disk: Disk, directory: str, options: LogOptions, found: Inspection, *, writable: bool
    ) -> None:
        self.recovery: Recovery = found.recovery
        """The recovery report from opening the log."""
        self.on_synced: Callable[[int, int], None] | None = None
        """Called in the writing thread with the new `flushed_lsn`, and the last epoch below it."""
        self.on_discard: Callable[[], None] = lambda: None
        """Called before a truncation or reset, when the files hold all records durably."""
        self._fail_stop = FailStop(directory)
        self.log_id = found.headers[-1].log_id
        self._index = found.index
        self._indexed_lsn = found.indexed_lsn
        *sealed, last = [header.start for header in found.headers]
        segments = (*(Segment(start, None) for start in sealed), Segment(last, found.index))
        view = View(segments, found.tail)
        super().__init__(LogReader(disk, directory, view, options))
        self._reader.packed = found.packed
        # The owner of a log that is only read here can pack a segment at any time.
        self._reader.may_be_packed = bool(found.packed) or not writable
        # Invariant: the log is durable below this LSN, which is <= end_lsn.
        self._synced_lsn = min(found.proven_lsn, found.tail.lsn)
        # Invariant: the same without the journal's help, so this is <= _synced_lsn.
        self._flushed_lsn = self._synced_lsn
        # The end and the epoch of the last record that the journal has made durable.
        self._confirmed = (0, 0)
        self._segment: SegmentWriter | None = None
        # The epoch of the last record, or None if not yet read.
        self._last_epoch: int | None = None
        # A repair of the last block, deferred to `close`. Valid only while the view is current.
        self._tail_repair: tuple[View, Callable[[], None]] | None = None
        if writable:
            self._start_writing()

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        options: LogOptions,
        *,
        log_id: bytes | None,
        durable_lsn: int = 0,
        writable: bool = True,
        quick: bool = False,
    ) -> Log:
        """Open the log in `directory`.

        Opening for writing creates a missing log, truncates a torn tail and syncs the rest. Opening
        read-only changes nothing and lists corruption in `recovery`.

        Args:
            disk: the file system.
            directory: a directory used only by this log.
            options: sizes and limits.
            log_id: the 16-byte id in every segment header. None accepts any existing log.
            durable_lsn: the LSN up to which the caller knows that the log was durable.
            writable: whether to open for writing.
            quick: whether to verify the records that `save_index` has covered only when they are
                read, like those of sealed segments.

        Raises:
            LogCorrupt: durable data is missing or corrupt; nothing was changed.
            LogMissing: no log exists and `writable` is false.
            WrongLog: the directory holds a log with a different id.
            LogFailed: a write failed during recovery.
            DiskFull: the first segment does not fit.
            OSError: the directory or a file in it cannot be created or read.
        """
        assert durable_lsn >= 0
        assert log_id is None or len(log_id) == LOG_ID_BYTES
        try:
            if writable:
                disk.mkdir(directory)
                finish_reset(disk, directory, log_id)
            found = inspect_log(disk, directory, log_id, durable_lsn, options, quick=quick)
        except LogMissing:
            if not writable:
                raise
            assert log_id is not None, "a new log needs an id"
            create_segment(disk, directory, SegmentHeader(log_id, _ORIGIN))
            found = inspect_log(disk, directory, log_id, durable_lsn, options)
        if writable and found.recovery.corruption:
            raise LogCorrupt(found.recovery)
        return cls(disk, directory, options, found, writable=writable)

    def walk(self, lsn: int) -> Iterator[Record | Gap]:
        """Yield every valid record from `lsn` on, and the damaged ranges between them.

        If the log was opened with a corrupt last segment, that includes records beyond `end_lsn`.
        """
        return self._reader.walk(lsn, end_is_lost=bool(self.recovery.corruption))

    @property
    def failed(self) -> BaseException | None:
        """The error that permanently stopped writes to this log, if any."""
        return self._fail_stop.error

    @property
    def synced_lsn(self) -> int:
        """The LSN below which the log is durable, in its files or in the journal."""
        return self._synced_lsn

    @property
    def flushed_lsn(self) -> int:
        """The LSN below which the log's own files are durable."""
        return self._flushed_lsn

    @property
    def reserved_lsn(self) -> int:
        """The LSN at which the allocated space ends."""
        return self.end_lsn if self._segment is None else self._segment.reserved_lsn

    @property
    def reserved_bytes(self) -> int:
        """The bytes that can be appended without allocating space or starting a segment."""
        return self.reserved_lsn - self.end_lsn

    @property
    def has_deferred_repair(self) -> bool:
        """Whether a bad sector at the end of the log is waiting to be rewritten by `close`."""
        return self._tail_repair is not None

    @property
    def stored_bytes(self) -> int:
        """The size of the records, less the space that packing has freed."""
        start_lsn = self.start_lsn
        packed = (packing for base, packing in self._reader.packed.items() if base >= start_lsn)
        return self.end_lsn - start_lsn - sum(one.plain_bytes - one.packed_bytes for one in packed)

    def packed_with(self, base_lsn: int) -> int | None:
        """Return the tag with which a segment was packed, or None if it is plain."""
        packing = self._reader.packed.get(base_lsn)
        return None if packing is None else packing.tag

    def last_epoch(self) -> int:
        """Return the last record's leader epoch; 0 in an empty log. May raise CorruptRecord."""
        if self._last_epoch is None:
            last = self._reader.last()
            self._last_epoch = last.epoch if last else 0
        return self._last_epoch

    def reserve(self, nbytes: int, *, emergency: bool = False) -> None:
        """Reserve disk space for an append of `nbytes` bytes, record headers included.

        Start a new segment if necessary. The option `disk_reserve_bytes` says how much disk space
        must stay free. An emergency write uses the smaller `disk_floor_bytes` instead.

        Raises:
            DiskFull: nothing was written, and the log remains usable.
            TooLarge: the append exceeds the segment size; split it.
            LogFailed: a write or fsync failed, now or earlier.
        """
        self.options.check_group(nbytes)
        self._reserve(nbytes, emergency=emergency)

    def is_running_low(self, nbytes: int = 0) -> bool:
        """Return whether `allocate_ahead` is due, or would be after `nbytes` more."""
        return self._segment is not None and self.end_lsn + nbytes >= self._segment.low_lsn

    def allocate_ahead(self, nbytes: int = 0) -> None:
        """Reserve more space before it is needed; see `SegmentWriter.allocate_ahead`.

        Raises:
            LogFailed: the disk failed, now or earlier.
        """
        self._fail_stop.check()
        if self._segment is not None:
            with self._fail_stop:
                self._segment.allocate_ahead(nbytes, partial(self.spendable, emergency=False))

    def begin_segment(self, first: Draft) -> Record:
        """Continue a synced log in a new segment, which is durable with the record `first`.

        This takes two fsyncs, because the old segment keeps its unused space and gets no index file.

        Raises:
            DiskFull: the current segment stays in use.
            LogFailed: the disk failed, now or earlier.
        """
        segment = self._writer()
        assert segment.base_lsn < self._flushed_lsn == self.end_lsn
        with self._fail_stop:
            [record] = self._follow(segment, [first])
        self._last_epoch = record.epoch
        self.end_commit(None)
        return record

    def has_space(self) -> bool:
        """Return whether the disk has free space beyond what is kept back for emergency writes."""
        return self.spendable(emergency=False) > 0

    def append(self, drafts: Sequence[Draft]) -> list[Record]:
        """Append a group of records to one segment in one write. Durable after the next `sync`.

        A group whose first record is of `SEAL_KIND` begins a new segment.

        Raises:
            TooLarge: a body, or the group, exceeds its limit; nothing was written.
            DiskFull: a new segment was needed and the disk is full; nothing was written.
            LogFailed: a write or fsync failed, now or earlier. This group may or may not be in the
                log when it is opened again.
        """
        segment = self._writer()
        if not drafts:
            return []
        nbytes = self.options.group_bytes(draft.nbytes for draft in drafts)
        if drafts[0].kind == SEAL_KIND:
            self._reserve(nbytes, emergency=True, seal=True)
            segment = self._writer()
        elif nbytes > segment.capacity:
            with self._fail_stop:
                segment = self._roll(segment)
        buffers, records, tail = encode_group(drafts, self._reader.tail, self._synced_lsn)
        assert tail.lsn == self.end_lsn + nbytes
        self._write(segment, buffers, records, tail)
        return records

    def copy(self, raw: bytes, *, is_scratch: bool = False) -> list[Record]:
        """Append encoded records, replicated from the leader, to the end of this log.

        Each record states how much of the log was durable when it was written. This log is synced
        that far first, or recovery could mistake a torn write for corruption. The new records are
        durable after the next `sync`. Because the leader has accepted them, they may use the
        emergency disk reserve, and one record may exceed the segment size.

        `is_scratch` skips those syncs. The caller must then discard this log after a crash, unless it
        has called `sync` since.

        Returns:
            The records written: all of them, or a prefix if the disk filled up.

        Raises:
            BadCopy: the records are invalid or do not continue this log; nothing was written.
            DiskFull: the disk is full; nothing was written.
            CorruptRecord: the last record of this log is corrupt; nothing was written.
            LogFailed: a write or fsync failed, now or earlier. Any of the records may or may not be
                in the log when it is opened again.
        """
        self._writer()
        records = records_in(raw, self._reader.tail, self.last_epoch())
        done = 0
        while done < len(records):
            try:
                done = self._copy_piece(raw, records, done, is_scratch=is_scratch)
            except DiskFull:
                if done == 0:
                    raise
                break
        return records[:done]

    def parts_to_stage(self, raw: bytes, max_bytes: int) -> list[bytes]:
        """Divide a leader's records for `stage_copy`, or return no parts if `copy` is as quick.

        Raises:
            BadCopy, CorruptRecord: as in `copy`.
        """
        records = records_in(raw, self._reader.tail, self.last_epoch())
        cuts = journal_cuts(records, min(max_bytes, self.options.group_bytes_max))
        offsets = [0, *(lsn - records[0].lsn for lsn in cuts)]
        return [raw[start:stop] for start, stop in pairwise(offsets)]

    def can_stage(self, nbytes: int) -> bool:
        """Return whether all records are durable, and `nbytes` more fit into reserved space."""
        return (
            self._synced_lsn == self.end_lsn
            and self._segment is not None
            and self.end_lsn + nbytes <= self._segment.reserved_lsn
            and self._fail_stop.error is None
        )

    def stage(self, drafts: Sequence[Draft]) -> tuple[list[Record], bytes]:
        """Append records in memory only, if `can_stage` allows it; also return them encoded."""
        buffers, records, tail = encode_group(drafts, self._reader.view.tail, self._synced_lsn)
        raw = b"".join(buffers)
        self._stage(raw, records, tail)
        return records, raw

    def stage_copy(self, raw: bytes) -> list[Record] | None:
        """Append encoded records in memory only, if `can_stage` allows it.

        Return None if they need `copy`, because they begin a segment or follow an unread record.
        They must be durable in the journal before the next write, for the reason given in `copy`.

        Raises:
            BadCopy: the records are invalid or do not continue this log; nothing was changed.
        """
        if self._last_epoch is None:
            return None
        records = records_in(raw, self._reader.view.tail, self._last_epoch)
        for record in records:
            if record.kind == SEAL_KIND:
                return None
        self._stage(raw, records, records[-1].end)
        return records

    def confirm(self, lsn: int) -> None:
        """Note that the journal durably holds all staged records, which end at `lsn`."""
        self._confirmed = lsn, self._last_epoch or 0
        self._synced_lsn = max(self._synced_lsn, lsn)

    def write_back(self) -> None:
        """Make the confirmed records durable in the log's own files, and close those for now.

        Does nothing if the log is closed.

        Raises:
            LogFailed: a write or fsync failed, now or earlier.
        """
        self._fail_stop.check()
        if (segment := self._segment) is None:
            return
        lsn, epoch = self._confirmed
        if lsn > self._flushed_lsn:
            self._write_staged(segment, lsn)
            with self._fail_stop:
                segment.sync()
                if self.on_synced is not None:
                    self.on_synced(lsn, epoch)
            self._flushed_lsn = lsn
        # Only a descriptor that stays open is sure to report the failure of an unsynced write.
        if segment.position == file_position(segment.base_lsn, self._flushed_lsn):
            segment.close()
        self.release_files()

    @property
    def has_unsaved_index(self) -> bool:
        """Whether `save_index` would spare the next opening enough work to be worth its write."""
        if (segment := self._segment) is None:
            return False
        unsaved = self._flushed_lsn - max(self._indexed_lsn, segment.base_lsn)
        share = (self._flushed_lsn - segment.base_lsn) // _UNINDEXED_FRACTION
        return unsaved > max(self.options.recheck_bytes, share)

    def save_index(self) -> None:
        """Write a sidecar for the durable part of the open segment. Records may be staged meanwhile.

        Does nothing if the log is closed, or disk space or file descriptors are short.

        Raises:
            LogFailed: a write or fsync failed, now or earlier.
        """
        self._fail_stop.check()
        if (segment := self._segment) is None or not self.has_space():
            return
        lsn = self._flushed_lsn
        index = self._index.below(lsn)
        with suppress(DiskFull), self._fail_stop:
            try:
                write_sidecar(self.disk, self.directory, segment.base_lsn, index, lsn)
            except OSError as error:
                if error.errno not in {errno.EMFILE, errno.ENFILE}:
                    raise
            else:
                self._indexed_lsn = lsn

    def free_written(self) -> None:
        """Free the staged records that `write_back` has written. Call it where they are staged."""
        if self._segment is not None and (staged := self._reader.staged) is not None:
            base_lsn, at, data = staged
            rest = data[self._segment.position - at :]
            self._reader.staged = (base_lsn, self._segment.position, rest) if rest else None

    def sync(self) -> None:
        """Make all records durable in the log's own files.

        Raises:
            LogFailed: a write or fsync failed, now or earlier. An fsync is never retried, because
                the retry could report success for lost data.
        """
        segment = self._writer()
        if self._flushed_lsn == self.end_lsn:
            return
        with self._fail_stop:
            segment.sync()
        self.end_commit(None)

    def begin_commit(self, draft: Draft) -> File:
        """Append a record to reserved space, and return the file that the caller must sync.

        The next call must be `end_commit`, or else `sync`. May raise LogFailed.
        """
        segment = self._writer()
        self._write(segment, *encode_group((draft,), self._reader.view.tail, self._synced_lsn))
        return segment.opened()

    def end_commit(self, error: BaseException | None) -> None:
        """Take the outcome of the caller's fdatasync as that of `sync`. May raise LogFailed."""
        end_lsn = self.end_lsn
        if error is not None:
            raise self._fail_stop.fail(error) from error
        if self.on_synced is not None:
            with self._fail_stop:
                self.on_synced(end_lsn, self.last_epoch())
        self._synced_lsn = self._flushed_lsn = end_lsn

    def drop_before(self, lsn: int) -> None:
        """Delete every segment that ends at or below `lsn`, except the last segment.

        The deletion is crash-safe. Concurrent readers get correct records or OutOfRange.

        Raises:
            DiskFull: nothing changed.
            LogFailed: the disk failed, now or earlier. The segments may or may not be gone when the
                log is opened again, and it is valid either way.
        """
        self._writer()
        first_kept = self._reader.view.at(lsn)
        if first_kept <= 0:
            return
        if self._flushed_lsn < self._synced_lsn:
            self.sync()  # Later records may replace the deleted ones, and the journal may be lost.
        with self._fail_stop:
            start = self._reader.view.segments[first_kept].start
            mark_start(self.disk, self.directory, start.lsn)
            self._reader.begin_at(first_kept)
            files = take_inventory(self.disk, self.directory)
            remove_dropped(self.disk, self.directory, files)
            # A deleted file occupies space until it is closed.
            self._reader.close_files()

    def forget_before(self, lsn: int) -> None:
        """Forget the segments before `lsn`, whose files the owner of an unread log has deleted."""
        self._reader.begin_at(self._reader.view.at(lsn))

    def truncate(self, lsn: int) -> None:
        """Remove the records from `lsn` on, and make the rest durable.

        Truncation is atomic across crashes. Concurrent reads below `lsn` are unaffected; reads
        above it get OutOfRange, the old records or their replacements.

        Raises:
            OutOfRange: `lsn` is outside the log; nothing changed.
            CorruptRecord: `lsn` is not a boundary after valid records; nothing changed.
            DiskFull: nothing changed.
            LogFailed: the disk failed, now or earlier. The log may or may not be truncated when
                it is reopened, and it is valid either way.
        """
        segment = self._writer()
        if lsn == self.end_lsn:
            self.sync()
            return
        view = self._reader.view_up_to(lsn)
        self._leave_journal()
        with self._fail_stop:
            self._unpack(view.segments[-1].start)
            mark_cut(self.disk, self.directory, lsn)
        self._resume_with(segment, view)

    def reset(self, start: Point) -> None:
        """Durably replace the log with an empty one that begins at `start`.

        The reset is atomic across crashes. Concurrent readers get OutOfRange.

        Raises:
            DiskFull: nothing changed.
            LogFailed: the disk failed, now or earlier. The log is the old or the new one when it is
                opened again.
        """
        segment = self._writer()
        self._leave_journal()
        with self._fail_stop:
            begin_reset(self.disk, self.directory, SegmentHeader(self.log_id, start))
        self._reader.packed = {}
        index = SparseIndex(start.lsn, self.options.index_interval_bytes)
        cuts = self._reader.view.cuts + 1
        self._resume_with(segment, View((Segment(start, index),), start, cuts))

    def seal(self, base_lsn: int) -> None:
        """Seal the segment at `base_lsn` if it is the open one and has records, and begin another.

        Raises:
            DiskFull: the segment stays open.
            LogFailed: the disk failed, now or earlier.
        """
        writer = self._writer()
        if writer.base_lsn == base_lsn < self.end_lsn:
            with self._fail_stop:
                self._roll(writer)

    def copy_segment(self, base_lsn: int, *, tag: int | None = None) -> SegmentCopy:
        """Begin a copy of the segment at `base_lsn`, for `install`. Seal it first if it is open.

        Other calls may write to the log while the copy is filled. The copy is packed if the segment
        is, or if it is given a `tag`. How much space it then takes is not known in advance.

        Raises:
            OutOfRange: no segment begins there.
            DiskFull: the copy would not fit.
            LogFailed: the disk failed, now or earlier.
            OSError: the copy cannot be created.
        """
        self._writer()
        segment = next((one for one in self.segments() if one.start.lsn == base_lsn), None)
        if segment is None or not segment.nbytes:
            raise OutOfRange(f"the segment at lsn {base_lsn} has just been dropped")
        tag = self.packed_with(base_lsn) if tag is None else tag
        if self.spendable(emergency=False) < (segment.nbytes if tag is None else 0):
            raise DiskFull(f"no space to copy a segment of {segment.nbytes} bytes: free disk space")
        self.seal(base_lsn)
        return SegmentCopy(
            self.disk,
            self.directory,
            segment,
            self._reader.view.cuts,
            tag,
            original=self._reader.packed.get(base_lsn),
            spendable=partial(self.spendable, emergency=False),
        )

    def install(self, copy: SegmentCopy) -> None:
        """Replace a segment with its finished copy, atomically and durably.

        Files that were deleted from the directory before cannot outlive the old segment. A
        concurrent read gets the old records or the new ones.

        Raises:
            OutOfRange: the segment was truncated or dropped meanwhile; nothing changed.
            LogFailed: the disk failed, now or earlier.
        """
        self._writer()
        if copy.cuts != self._reader.view.cuts or copy.segment not in self.segments():
            raise OutOfRange(f"the segment at lsn {copy.segment.start.lsn} has just changed")
        self._reader.may_be_packed |= copy.packing is not None
        with self._fail_stop:
            self.disk.fsync_dir(self.directory)
            self.disk.rename(copy.path, copy.target)
            self.disk.fsync_dir(self.directory)
        if copy.packing is not None:
            self._reader.packed = {**self._reader.packed, copy.segment.start.lsn: copy.packing}
        self._reader.close_files()

    def scrub(self, lsn: int, stop_lsn: int) -> int:
        """Verify a few records from `lsn` on, bypassing the page cache; return the next LSN.

        Any thread may call this. Verification stops at the record boundary `stop_lsn` or earlier.
        Staged records are skipped, because the file does not hold them yet.

        Raises:
            CorruptRecord: the record at `lsn`, or the segment header before it, is corrupt.
            OutOfRange: `lsn` is outside the log.
            OSError: the segment cannot be read now.
        """
        header, end_lsn = self._segment_at(lsn)
        if (staged := self._reader.staged) is not None:
            staged_lsn = staged[0] + staged[1] - file_position(0, 0)
            if lsn >= staged_lsn:
                return stop_lsn
            end_lsn = min(end_lsn, staged_lsn)
        path = layout.segment_path(self.directory, header.start.lsn)
        known = self._reader.packed.get(header.start.lsn)
        stop_lsn = min(stop_lsn, end_lsn)
        step = partial(scrub_step, self.disk, path, header, lsn, stop_lsn, known=known)
        try:
            verified_lsn = step(may_be_packed=self._reader.may_be_packed)
        except CorruptRecord:
            if not self._reader.may_be_packed:
                raise
            # The file may have been replaced between two reads.
            verified_lsn = step(may_be_packed=True)
        self._reader.note_intact(lsn, verified_lsn)
        return verified_lsn

    def rewrite(self, lsn: int) -> None:
        """Repair a record on disk by writing back the intact copy in the OS page cache.

        Rewriting a segment's first record also restores the segment's header.

        Raises:
            CorruptRecord: the cache has no intact copy; nothing was written.
            DiskFull: the segment is packed, and its plain form does not fit; nothing was written.
            OutOfRange: `lsn` is outside the log.
            LogFailed: a write or fsync failed, now or earlier.
            LogClosed: the log is closed.
        """
        self._writer()
        self._overwrite(self._segment_at(lsn)[0], lsn, self.raw(lsn, 1), padding=0)

    def repair(self, lsn: int, raw: bytes) -> bool:
        """Replace corrupt records durably with intact copies from another replica.

        `raw` holds the copies, as consecutive encoded records. They must not overlap a valid
        record. Return False if the record at `lsn` needs no repair.

        A log that is too corrupt to open for writing can still be repaired. Open it read-only,
        repair it at `end_lsn`, and reopen it.

        Raises:
            BadCopy: `raw` does not match the corrupt range; nothing was written.
            DiskFull: the segment is packed, and its plain form does not fit; nothing was written.
            PartialRepair: more records are needed to cover a bad sector; nothing was written.
            UnreadableTail: the log ends in a bad sector, so `close` will do the repair.
            OSError, UnreadableRecord: the segment cannot be read now; nothing was written.
            OutOfRange: `lsn` is outside the log.
            LogFailed: a write or fsync failed, now or earlier.
            LogClosed: the log is closed, or it is open read-only and not corrupt.
        """
        corrupt = bool(self.recovery.corruption)
        if not corrupt:
            self._writer()
        view = self._reader.view
        context = self._reader.repair_region(lsn, end_is_lost=corrupt)
        hole = find_hole(replacement_records(raw, lsn), context)
        if hole is None:
            self._reader.note_intact(lsn, lsn + 1)
            return False
        padding = padding_for_bad_blocks(lsn, lsn + len(raw), hole, context)
        header = SegmentHeader(self.log_id, context.start)
        write = partial(self._overwrite, header, lsn, raw, padding=padding)
        if padding and not corrupt and lsn >= view.segments[-1].start.lsn:
            # The padding could overwrite what another thread appends meanwhile.
            self._tail_repair = view, write
            raise UnreadableTail(lsn, "bad sector at the end of the log")
        write()
        return True

    def close(self) -> None:
        """Sync, release preallocated space, record the durable LSN and close. Idempotent.

        A failed log is closed without writing; the next open recovers its tail.

        Raises:
            LogFailed: a write or fsync failed now.
        """
        segment, self._segment = self._segment, None
        try:
            if segment is not None and self.failed is None:
                self._write_staged(segment, self.end_lsn)
                self._reader.staged = None
                if self._tail_repair is not None and self._tail_repair[0] is self._reader.view:
                    self._tail_repair[1]()
                with self._fail_stop:
                    segment.trim()
                if self._flushed_lsn < self.end_lsn:  # The journal may now forget these records.
                    self.end_commit(None)
                with self._fail_stop:
                    self._write_sidecars(segment)
        except DiskFull:
            # The records are durable; only the sidecar did not fit.
            assert self._flushed_lsn == self.end_lsn
        finally:
            if segment is not None:
                segment.close()
            self._reader.close()
            self.on_synced = None  # It may refer to this log.

    def _segment_at(self, lsn: int) -> tuple[SegmentHeader, int]:
        """Return the header and the end of the segment that holds `lsn`. Raises OutOfRange."""
        view = self._reader.view
        i = view.at(lsn)
        if i < 0 or lsn >= view.tail.lsn:
            raise OutOfRange(
                f"lsn {lsn} is outside the log, which spans {self.start_lsn} to {self.end_lsn}"
            )
        return SegmentHeader(self.log_id, view.segments[i].start), view.end(i).lsn

    def _overwrite(self, header: SegmentHeader, lsn: int, raw: bytes, *, padding: int) -> None:
        with self._fail_stop:
            self._unpack(header.start)
            written = write_in_place(self.disk, self.directory, header, lsn, raw, padding=padding)
        if not written:
            raise OutOfRange(f"the segment with lsn {lsn} has just been dropped")
        self._reader.note_intact(lsn, lsn + len(raw))

    def _unpack(self, start: Point) -> None:
        """Make a segment plain, so that it can be written to. Raises DiskFull or OSError."""
        packed = self._reader.packed
        if start.lsn in packed:
            header = SegmentHeader(self.log_id, start)
            with suppress(FileNotFoundError):
                unpack(self.disk, self.directory, header, packed[start.lsn])
            self._reader.packed = {base: one for base, one in packed.items() if base != start.lsn}
            self._reader.close_files()

    def _start_writing(self) -> None:
        """Truncate a torn tail and sync everything that may exist only in the page cache.

        This includes the directory, in case the previous process died right after creating a
        segment. Otherwise readers could see records that a power loss would remove.
        """
        with self._fail_stop:
            files = take_inventory(self.disk, self.directory)
            for name in files.temporary:
                self.disk.unlink(layout.join(self.directory, name))
            remove_dropped(self.disk, self.directory, files)
            remove_above(self.disk, self.directory, files)
            # The loss of later files can leave a packed segment last.
            self._unpack(self._reader.view.segments[-1].start)
            packed = self._reader.packed
            self._reader.packed = {base: one for base, one in packed.items() if base in files.bases}
            segment = self._open_segment(files.bases[-1])
            segment.rewrite(self._synced_lsn)
            segment.trim()
            self.disk.fsync_dir(self.directory)
            clear_cut_marks(self.disk, self.directory, files)
            segment.close()
        self._segment = segment
        self._synced_lsn = self._flushed_lsn = self.end_lsn

    def _leave_journal(self) -> None:
        """Make the journal's entries of this log unnecessary, and then have them voided."""
        if self._flushed_lsn < self._synced_lsn:
            self.sync()
        with self._fail_stop:
            self.on_discard()
        self._indexed_lsn = 0  # The sidecar is about to be removed.

    def _resume_with(self, segment: SegmentWriter, view: View) -> None:
        """Finish truncating or emptying the log, then resume writing.

        The caller must already have recorded the operation in a marker file. Readers switch to
        `view`, the new list of segments, before any file is removed.
        """
        segment.close()
        self._segment = None
        self._synced_lsn = self._flushed_lsn = min(self._flushed_lsn, view.tail.lsn)
        self._confirmed = (0, 0)
        self._last_epoch = None
        index = view.segments[-1].index
        assert index is not None
        self._index = index
        self._show(view)
        with self._fail_stop:
            finish_reset(self.disk, self.directory, self.log_id)
        self._start_writing()
        self._reader.close_files()

    def _write(
        self,
        segment: SegmentWriter,
        buffers: Sequence[bytes | memoryview],
        records: Sequence[Record],
        tail: Point,
    ) -> None:
        """Append records in one write and make them visible to readers."""
        with self._fail_stop:
            segment.write(buffers, tail.lsn - records[0].lsn)
        self._index.extend(records)
        self._last_epoch = records[-1].epoch
        # Last, because it makes the records visible to the reading threads.
        view = self._reader.view
        self._show(View(view.segments, tail, view.cuts))

    def _stage(self, raw: bytes, records: Sequence[Record], tail: Point) -> None:
        reader = self._reader
        if reader.staged is None:
            assert self._segment is not None
            base_lsn = self._segment.base_lsn
            reader.staged = base_lsn, file_position(base_lsn, records[0].lsn), bytearray(raw)
        else:
            reader.staged[2].extend(raw)
        self._index.extend(records)
        self._last_epoch = records[-1].epoch
        self._show(View(reader.view.segments, tail, reader.view.cuts))

    def _write_staged(self, segment: SegmentWriter, stop_lsn: int) -> None:
        """Write the staged records below `stop_lsn` that the file lacks."""
        if (staged := self._reader.staged) is not None:
            base_lsn, at, data = staged
            if raw := bytes(data[segment.position - at : file_position(base_lsn, stop_lsn) - at]):
                with self._fail_stop:
                    segment.write([raw], len(raw))

    def _copy_piece(
        self, raw: bytes, records: Sequence[Record], first: int, *, is_scratch: bool
    ) -> int:
        """Write as many records from index `first` as fit in one write; return the next index.

        Raises:
            DiskFull: nothing was written.
        """
        lsn = records[first].lsn
        if records[first].synced_lsn > self._synced_lsn and not is_scratch:
            self.sync()
        capacity = self._writer().capacity
        if records[first].nbytes > capacity:
            capacity = max(records[first].nbytes, self.options.group_bytes_max)
        synced_lsn = records[-1].lsn if is_scratch else self._synced_lsn
        end = next_piece(records, first, capacity, synced_lsn)
        nbytes = records[end - 1].next_lsn - lsn
        self._reserve(nbytes, emergency=True, seal=records[first].kind == SEAL_KIND)
        at = lsn - records[0].lsn
        piece = memoryview(raw)[at : at + nbytes]
        self._write(self._writer(), [piece], records[first:end], records[end - 1].end)
        return end

    def _reserve(self, nbytes: int, *, emergency: bool, seal: bool = False) -> None:
        segment = self._writer()
        with self._fail_stop:
            if seal or nbytes > segment.capacity:
                if self.spendable(emergency=emergency) < nbytes:
                    raise DiskFull(f"no space for {nbytes} bytes in a new segment: free disk space")
                segment = self._roll(segment) if self.end_lsn > segment.base_lsn else segment
                segment.widen(nbytes)
            segment.reserve(nbytes, lambda: self._allocatable(nbytes if emergency else 0))

    def _allocatable(self, urgent_bytes: int) -> int:
        """Return how much an allocation may take. Of the reserve, that is only what it needs now.

        Other logs could not use the rest, and this one would give it to ordinary writes.
        """
        free = self.spendable(emergency=False)
        reserve = self.options.disk_reserve_bytes - self.options.disk_floor_bytes
        return max(free, min(free + reserve, urgent_bytes))

    def _open_segment(self, base_lsn: int) -> SegmentWriter:
        path = layout.segment_path(self.directory, base_lsn)
        open_file = partial(self.disk.open, path, create=False)
        return SegmentWriter(open_file, base_lsn, self.end_lsn, self.options)

    def _roll(self, sealed: SegmentWriter) -> SegmentWriter:
        """Seal the current segment, making it durable, and then start a new one.

        Raises:
            DiskFull: the current segment stays in use.
        """
        self._seal(sealed)
        self._follow(sealed, ())
        return self._writer()

    def _follow(self, sealed: SegmentWriter, drafts: Sequence[Draft]) -> list[Record]:
        """Create the segment that follows a durable one, with its first records."""
        start = self._reader.tail
        buffers, records, tail = encode_group(drafts, start, self._synced_lsn)
        header = SegmentHeader(self.log_id, start)
        create_segment(self.disk, self.directory, header, b"".join(buffers))
        self._index = SparseIndex(start.lsn, self.options.index_interval_bytes).extend(records)
        self._reader.add_segment(Segment(start, self._index))
        self._show(View(self._reader.view.segments, tail, self._reader.view.cuts))
        self._segment = self._open_segment(start.lsn)
        sealed.close()
        return records

    def _seal(self, segment: SegmentWriter) -> None:
        """Cut preallocated space off the last segment, sync it, and write its index file."""
        segment.trim()
        self._synced_lsn = self._flushed_lsn = self.end_lsn
        self._write_sidecars(segment)

    def _write_sidecars(self, segment: SegmentWriter) -> None:
        """Write the index file of the synced last segment, and those that readers have rebuilt."""
        write_sidecar(self.disk, self.directory, segment.base_lsn, self._index, self.end_lsn)
        # Readers must not write these: racing with a truncation, they could store a stale one.
        for start, end, index in self._reader.rebuilt_sidecars():
            write_sidecar(self.disk, self.directory, start.lsn, index, end.lsn)

    def spendable(self, *, emergency: bool) -> int:
        """Return the free disk bytes minus the reserve that must stay free; possibly negative.

        An `emergency` write has to leave a smaller reserve. A closed log, whose directory may have
        been removed since, answers for the directory above.
        """
        options = self.options
        kept = options.disk_floor_bytes if emergency else options.disk_reserve_bytes
        directory = layout.parent(self.directory) if self._segment is None else self.directory
        return self.disk.free_bytes(directory) - kept

    def _writer(self) -> SegmentWriter:
        """Write the staged records and return the segment's writer; raise if there is none."""
        self._fail_stop.check()
        if self._segment is None:
            raise LogClosed(f"log {self.directory} is closed or read-only")
        if self._reader.staged is not None:
            self._write_staged(self._segment, self.end_lsn)
            self._reader.staged = None
        return self._segment
