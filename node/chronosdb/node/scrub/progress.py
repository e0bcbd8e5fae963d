"""The scrub's persistent progress. If its file is lost, the scrub starts over."""

import logging
from typing import Annotated, Final, TypeAlias

import msgspec

from chronosdb.wal import Disk

logger = logging.getLogger(__name__)

#: Per partition. Further ranges are merged into the last one.
_RANGES_MAX: Final = 16

_Natural: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class Cursor(msgspec.Struct):
    """The partition and LSN that a periodic scrub of all partitions has reached."""

    #: Topic id and number of the next partition; None between two passes.
    partition: tuple[int, int] | None = None
    #: The next record of that partition.
    lsn: _Natural = 0
    #: When the latest pass began, and when one last ended; 0 if never.
    started_ms: _Natural = 0
    completed_ms: _Natural = 0


class CorruptRange(msgspec.Struct, frozen=True, order=True):
    """A part of a log that could not be repaired."""

    start_lsn: _Natural
    stop_lsn: _Natural
    reason: str


class Progress(msgspec.Struct):
    """The content of the scrub's progress file."""

    logs: Cursor = msgspec.field(default_factory=Cursor)
    timers: Cursor = msgspec.field(default_factory=Cursor)
    #: By partition directory, in log order.
    corrupt: dict[str, list[CorruptRange]] = {}
    #: Saved because each mismatch ends the process.
    timer_mismatches: _Natural = 0

    def mark_corrupt(self, directory: str, found: CorruptRange) -> bool:
        """Record a corrupt LSN range of a log; return False if it was already recorded."""
        known = self.corrupt.get(directory, [])
        if any(one.start_lsn <= found.start_lsn < one.stop_lsn for one in known):
            return False
        self.mark_intact(directory, found.start_lsn, found.stop_lsn)  # replaces those inside it
        ranges = self.corrupt[directory] = sorted([*self.corrupt.get(directory, ()), found])
        if len(ranges) > _RANGES_MAX:
            last = ranges.pop()
            ranges[-1] = msgspec.structs.replace(ranges[-1], stop_lsn=last.stop_lsn)
        return True

    def mark_intact(self, directory: str, start_lsn: int, stop_lsn: int) -> None:
        """Update the list of corrupt ranges after an LSN range was verified or deleted."""
        left = []
        for one in self.corrupt.pop(directory, ()):
            if not start_lsn <= one.start_lsn < stop_lsn:
                left.append(one)
            elif one.stop_lsn > stop_lsn:
                left.append(msgspec.structs.replace(one, start_lsn=stop_lsn))
        if left:
            self.corrupt[directory] = left


_decode: Final = msgspec.json.Decoder(Progress).decode


def load_progress(disk: Disk, path: str) -> Progress:
    """Read the progress file, or start over if it is missing or invalid."""
    try:
        if disk.exists(path):
            return _decode(disk.read_file(path))
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        logger.warning("cannot read %s, so the scrub begins again: %s", path, error)
    return Progress()
