"""Crash-safe log truncation and reset.

Both take several steps, so a marker file that states the outcome is made durable first. Files that
contradict the marker are ignored, and the next writable open finishes the work. The marker is
durably removed before new records are written.
"""

from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.disk import full_disk_is_clean
from chronosdb.wal.errors import LogCorrupt, WrongLog
from chronosdb.wal.inventory import take_inventory
from chronosdb.wal.recovery import Recovery
from chronosdb.wal.segment import SegmentHeader

if TYPE_CHECKING:
    from chronosdb.wal.disk import Disk
    from chronosdb.wal.inventory import Inventory


def mark_cut(disk: Disk, directory: str, end_lsn: int) -> None:
    """Create a marker file which says that the log is being truncated at `end_lsn`.

    The caller must sync the directory to make the file durable.

    Raises:
        DiskFull: nothing changed.
    """
    with full_disk_is_clean("create the log's truncation mark"):
        disk.open(layout.cut_mark_path(directory, end_lsn), create=True).close()


def remove_above(disk: Disk, directory: str, files: Inventory) -> None:
    """Delete the files that lie beyond the end of a truncated log.

    The marker file that records the truncation, if any, is made durable first.
    """
    if files.cut_marks:
        disk.fsync_dir(directory)
        for name in files.above:
            disk.unlink(layout.join(directory, name))


def clear_cut_marks(disk: Disk, directory: str, files: Inventory) -> None:
    """Durably remove the truncation marker files, so that they cannot affect later appends.

    The truncated data must already be durably removed.
    """
    if files.cut_marks:
        for name in files.cut_marks:
            disk.unlink(layout.join(directory, name))
        disk.fsync_dir(directory)


def begin_reset(disk: Disk, directory: str, header: SegmentHeader) -> None:
    """Begin emptying the log: durably write its new, empty segment under a temporary name.

    Raises:
        DiskFull: nothing changed.
    """
    path = layout.reset_path(directory, header.start.lsn)
    disk.write_file_atomic(path, header.encode())


def finish_reset(disk: Disk, directory: str, log_id: bytes | None) -> None:
    """Replace the log's files with the empty segment that `begin_reset` wrote, if there is one.

    Raises:
        LogCorrupt: the new segment is corrupt; nothing was changed.
        WrongLog: `log_id` is given and the new segment has another id; nothing was changed.
    """
    files = take_inventory(disk, directory)
    if files.reset is None:
        return
    start_lsn = _check_reset(disk, directory, files.reset, log_id)
    disk.fsync_dir(directory)
    for name in files.above:
        disk.unlink(layout.join(directory, name))
    if start_lsn > 0:
        disk.open(layout.start_mark_path(directory, start_lsn), create=True).close()
    disk.fsync_dir(directory)
    path = layout.join(directory, files.reset)
    disk.rename(path, layout.segment_path(directory, start_lsn))
    disk.fsync_dir(directory)


def _check_reset(disk: Disk, directory: str, name: str, log_id: bytes | None) -> int:
    path = layout.join(directory, name)
    start_lsn = layout.reset_lsn(name)
    assert start_lsn is not None
    try:
        header = SegmentHeader.decode(disk.read_file(path))
    except ValueError as error:
        raise _corrupt(
            directory, f"cannot finish the log reset with segment {path}: {error}"
        ) from error
    if header.start.lsn != start_lsn:
        raise _corrupt(
            directory,
            f"{path}: the header has the wrong base lsn {header.start.lsn}, which differs from "
            "the file name",
        )
    if log_id is not None and header.log_id != log_id:
        raise WrongLog(
            f"{path} belongs to the log {header.log_id.hex()}, not to {log_id.hex()}: "
            "check the data directory"
        )
    return start_lsn


def _corrupt(directory: str, problem: str) -> LogCorrupt:
    return LogCorrupt(Recovery(directory, 0, 0, 0, 0, (problem,)))
