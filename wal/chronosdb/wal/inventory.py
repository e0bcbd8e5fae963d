"""Classifying the files in a log directory as live or left over.

Empty marker files carry an LSN in their names. The highest start marker says where the log begins;
during a truncation, a cut marker says where it ends. A marker is durable before any file outside
those bounds is removed, so files that reappear after a crash are known to be left over. While the
whole log is being replaced (a reset), all its segments are left over.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.disk import full_disk_is_clean

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from chronosdb.wal.disk import Disk


_NUMBERS = (layout.segment_base, layout.sidecar_base, layout.start_mark_lsn)


@dataclass(frozen=True, slots=True)
class Missing:
    """A log file that is missing, although other files in the directory show that it existed."""

    witness: str
    """The name of the file that implies it, or of the missing file itself."""
    lsn: int
    why: str


@dataclass(frozen=True, slots=True)
class Inventory:
    """The files in a log directory, classified by name."""

    start_lsn: int
    bases: tuple[int, ...]
    """The base LSNs of the live segments, in order."""
    missing: tuple[Missing, ...]
    dropped: tuple[str, ...]
    """Files and marks below the start, left by an interrupted segment deletion."""
    cut_lsn: int | None
    """The target LSN of an unfinished truncation."""
    cut_marks: tuple[str, ...]
    """The marker files of an unfinished truncation, which removes them last."""
    above: tuple[str, ...]
    """Files that an unfinished truncation or reset has yet to remove."""
    reset: str | None
    """The segment file that replaces the whole log in an unfinished reset."""
    temporary: tuple[str, ...]
    """Leftover temporary files."""

    def end(self, lsn: int) -> int:
        """Return the smaller of `lsn` and the LSN at which the log is being truncated, if it is."""
        return lsn if self.cut_lsn is None else min(lsn, self.cut_lsn)


def take_inventory(disk: Disk, directory: str) -> Inventory:
    """Classify a log's files as live or left over. A missing directory counts as empty."""
    names = disk.listdir(directory) if disk.exists(directory) else []
    temporary = tuple(name for name in names if name.endswith(layout.TEMPORARY_SUFFIX))
    resets = [name for name, _ in _numbered(names, layout.reset_lsn)]
    if resets:
        *others, reset = resets
        above = (*others, *(name for name in names if _belongs_to_a_log(name)))
        return Inventory(0, (), (), (), None, (), above, reset, temporary)
    start_lsn = max((lsn for _, lsn in _numbered(names, layout.start_mark_lsn)), default=0)
    cuts = _numbered(names, layout.cut_mark_lsn)
    cut_lsn = min((lsn for _, lsn in cuts), default=None)
    above = tuple(_above(names, cut_lsn)) if cut_lsn is not None else ()
    kept = [name for name in names if name not in above]
    segments = [base for _, base in _numbered(kept, layout.segment_base)]
    bases = tuple(sorted(base for base in segments if base >= start_lsn))
    return Inventory(
        start_lsn,
        bases,
        tuple(_missing(kept, start_lsn, bases)),
        tuple(name for name in kept if _is_below(name, start_lsn)),
        cut_lsn,
        tuple(name for name, _ in cuts),
        above,
        None,
        temporary,
    )


def mark_start(disk: Disk, directory: str, start_lsn: int) -> None:
    """Record that the log begins at `start_lsn`. Durable once the directory is synced.

    The mark is an empty file, so creating it rarely fails on a full disk.

    Raises:
        DiskFull: nothing changed.
    """
    with full_disk_is_clean("create the log's start mark"):
        disk.open(layout.start_mark_path(directory, start_lsn), create=True).close()


def remove_dropped(disk: Disk, directory: str, files: Inventory) -> None:
    """Remove the files of segments that precede the start of the log.

    The marker file that records the start is synced first. The removals are not synced: if a crash
    undoes them, the next open repeats them.
    """
    if files.dropped:
        disk.fsync_dir(directory)
        for name in files.dropped:
            disk.unlink(layout.join(directory, name))


def _missing(names: list[str], start_lsn: int, bases: tuple[int, ...]) -> Iterator[Missing]:
    sidecars = [named for named in _numbered(names, layout.sidecar_base) if named[1] >= start_lsn]
    for name, base in sidecars:
        if base not in bases:
            yield Missing(name, base, "the segment of this index is missing")
    # With no segment, sidecar or start mark, the directory holds no log at all.
    if start_lsn not in bases and (bases or sidecars or start_lsn > 0):
        why = "the log's first segment is missing"
        yield Missing(layout.segment_name(start_lsn), start_lsn, why)


def _above(names: list[str], cut_lsn: int) -> Iterator[str]:
    """Yield the segment and index files that truncating the log at `cut_lsn` makes obsolete."""
    yield from (name for name, base in _numbered(names, layout.segment_base) if base > cut_lsn)
    bases = [base for _, base in _numbered(names, layout.segment_base) if base <= cut_lsn]
    for name, base in _numbered(names, layout.sidecar_base):
        if base > cut_lsn or base == max(bases, default=None):
            yield name


def _belongs_to_a_log(name: str) -> bool:
    parsers = (*_NUMBERS, layout.cut_mark_lsn)
    return any(parse(name) is not None for parse in parsers)


def _is_below(name: str, start_lsn: int) -> bool:
    return any((lsn := parse(name)) is not None and lsn < start_lsn for parse in _NUMBERS)


def _numbered(names: Iterable[str], parse: Callable[[str], int | None]) -> list[tuple[str, int]]:
    return [(name, lsn) for name in names if (lsn := parse(name)) is not None]
