"""Validating replacements for corrupt records and writing them in place."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.copying import scan_bytes
from chronosdb.wal.disk import BLOCK_BYTES
from chronosdb.wal.errors import BadCopy, CorruptRecord, PartialRepair
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES, file_position
from chronosdb.wal.segment_reader import Gap

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from chronosdb.wal.disk import Disk
    from chronosdb.wal.record import Point, Record
    from chronosdb.wal.sectors import SectorReader
    from chronosdb.wal.segment import SegmentHeader


def replacement_records(raw: bytes, lsn: int) -> list[Record]:
    """Decode the consecutive records in `raw`.

    Raises:
        BadCopy: they are not whole, valid records that begin at `lsn`.
    """
    try:
        records = list(scan_bytes(raw, lsn))
    except CorruptRecord as error:
        raise BadCopy(f"cannot repair the log, the replacement is invalid: {error}") from error
    if not records:
        raise BadCopy("a repair needs at least one record")
    return records


@dataclass(frozen=True, slots=True)
class RepairRegion:
    """The part of a segment around a corrupt record, used to validate a replacement record."""

    start: Point
    """The start of the segment."""
    stop_lsn: int
    """The end of the segment, or of its file if the end of the log is unknown."""
    sectors: SectorReader
    before: Point | None
    """The point at which `items` begin, if it is known."""
    items: Iterator[Record | Gap]
    """The records and gaps from before the LSN to the end of the segment."""
    end: Point | None
    """The Point at the end of the segment, if known."""


def find_hole(records: Sequence[Record], context: RepairRegion) -> Gap | None:
    """Return the corrupt byte range of the log that the given records would replace.

    Return None if the log already has an intact copy of the first record.

    Raises:
        BadCopy: the records overlap a valid record or do not match their neighbours.
    """
    record = records[0]
    last = records[-1]
    before = context.before
    epoch = 0
    hole: Gap | None = None
    for item in context.items:
        if hole is not None:
            _check_following(last, hole, item)
            return hole
        if item.next_lsn <= record.lsn:
            before = None if isinstance(item, Gap) else item.end
            epoch = epoch if isinstance(item, Gap) else item.epoch
        elif isinstance(item, Gap):
            _check_begins(record, item, before)
            _check_epochs(epoch, record.epoch)
            hole = item
        elif item == record:
            return None
        else:
            raise BadCopy(
                "cannot repair the log: the replacement overlaps a different, valid record at "
                f"lsn {item.lsn}"
            )
    if hole is None:
        raise BadCopy(f"replacement rejected: no record needs repair at lsn {record.lsn}")
    _check_end(last, hole, context.end)
    return hole


def _check_begins(record: Record, hole: Gap, before: Point | None) -> None:
    if record.lsn == hole.lsn and before is not None and (why := before.mismatch(record)):
        raise BadCopy(f"cannot repair the record at lsn {record.lsn} with this replacement: {why}")


def _check_following(record: Record, hole: Gap, following: Record | Gap) -> None:
    _check_capacity(record, hole)
    if isinstance(following, Gap):
        return
    _check_epochs(record.epoch, following.epoch)
    if record.next_lsn < following.lsn:
        return
    if why := record.end.mismatch(following):
        raise BadCopy(
            f"cannot repair the log: the replacement at lsn {record.lsn} does not match the next "
            f"record: {why}"
        )


def _check_end(record: Record, hole: Gap, end: Point | None) -> None:
    _check_capacity(record, hole)
    if end is not None and record.next_lsn == end.lsn and record.end != end:
        raise BadCopy(
            f"cannot repair the log: the replacement at lsn {record.lsn} does not match the "
            "event counters and time recorded for the segment's end"
        )


def _check_epochs(earlier: int, later: int) -> None:
    if earlier > later:
        raise BadCopy(
            f"the replacement would put epoch {later} after epoch {earlier}, but leader epochs in "
            "a log must not decrease"
        )


def _check_capacity(record: Record, hole: Gap) -> None:
    if record.next_lsn > hole.next_lsn:
        raise BadCopy(
            f"cannot repair the log: the replacement at lsn {record.lsn} ends at "
            f"{record.next_lsn}, but the corrupt range ends at {hole.next_lsn}"
        )


def padding_for_bad_blocks(lsn: int, next_lsn: int, hole: Gap, context: RepairRegion) -> int:
    """Return how many zero bytes to append so that a repair overwrites whole bad disk blocks.

    Writing only part of a bad block fails, because the kernel has to read the block first.

    Raises:
        PartialRepair: a bad block also holds records that the repair does not include.
    """
    base_lsn = context.start.lsn
    is_bad = context.sectors.is_bad
    start_lsn = hole.lsn if is_bad(file_position(base_lsn, lsn)) else lsn
    end = file_position(base_lsn, next_lsn)
    padding = -end % BLOCK_BYTES if is_bad(end - 1) else 0
    while padding and next_lsn + padding < context.stop_lsn and is_bad(end + padding):
        padding += BLOCK_BYTES
    stop_lsn = min(next_lsn + padding, context.stop_lsn)
    if (start_lsn, stop_lsn) != (lsn, next_lsn):
        raise PartialRepair(start_lsn, stop_lsn)
    return padding


def write_in_place(
    disk: Disk, directory: str, header: SegmentHeader, lsn: int, raw: bytes, *, padding: int
) -> bool:
    """Overwrite records durably; return False if their segment file has been deleted.

    Overwriting the first record also rewrites the segment's header, which is in the same disk
    block.
    """
    base_lsn = header.start.lsn
    pos = file_position(base_lsn, lsn)
    if pos == SEGMENT_HEADER_BYTES:
        pos = 0
        raw = header.encode() + raw
    try:
        file = disk.open(layout.segment_path(directory, base_lsn), create=False)
    except FileNotFoundError:
        return False
    try:
        file.pwrite([raw + bytes(padding)], pos)
        if padding:
            file.truncate(pos + len(raw))
        file.fdatasync()
    finally:
        file.close()
    return True
