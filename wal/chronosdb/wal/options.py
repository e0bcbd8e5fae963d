"""Log settings."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from chronosdb.wal.codec import BODY_BYTES_MAX
from chronosdb.wal.errors import TooLarge
from chronosdb.wal.record import HEADER_BYTES
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable

KIB = 1024
MIB = 1024 * KIB


@dataclass(frozen=True, slots=True, kw_only=True)
class LogOptions:
    """A log's sizes and limits, in bytes. They may differ each time the log is opened."""

    segment_bytes: int = 512 * MIB
    """The maximum segment size. Only a single replicated record may exceed it."""

    max_record_bytes: int = 64 * MIB
    """The largest body that may be appended. Lowering it leaves existing records readable."""

    index_interval_bytes: int = 4 * KIB
    """The distance between sparse index entries (32 bytes each), and the scan size per lookup."""

    disk_reserve_bytes: int = 32 * MIB
    """Free space kept for emergency writes, so that events can fire and settle on a full disk."""

    disk_floor_bytes: int = 0
    """Free space left for other writers, even in an emergency."""

    allocate_min_bytes: int = 64 * KIB
    """A segment's first preallocation. Later ones double in size, so idle logs stay small."""

    allocate_max_bytes: int = 16 * MIB
    """The largest preallocation, which bounds the unused space per log."""

    scan_bytes: int = 256 * KIB
    """The read size of a scan."""

    open_files_max: int = 4
    """The number of open segments and sealed indexes that a log caches for reading."""

    @property
    def recheck_bytes(self) -> int:
        """How much of the last segment a quick opening reads although the sidecar covers it."""
        return min(256 * KIB, self.segment_bytes // 4)

    def __post_init__(self) -> None:
        largest = HEADER_BYTES + self.max_record_bytes
        checks = {
            f"max_record_bytes must be from 1 to {BODY_BYTES_MAX}": (
                1 <= self.max_record_bytes <= BODY_BYTES_MAX
            ),
            "segment_bytes must hold the largest record": self.group_bytes_max >= largest,
            "index_interval_bytes must be positive": self.index_interval_bytes >= 1,
            "disk_floor_bytes must be from 0 to disk_reserve_bytes": (
                0 <= self.disk_floor_bytes <= self.disk_reserve_bytes
            ),
            "allocate_min_bytes must be positive and at most allocate_max_bytes": (
                1 <= self.allocate_min_bytes <= self.allocate_max_bytes
            ),
            "scan_bytes must hold a record header": self.scan_bytes >= HEADER_BYTES,
            "open_files_max must be positive": self.open_files_max >= 1,
        }
        wrong = [message for message, holds in checks.items() if not holds]
        if wrong:
            raise ValueError("; ".join(wrong))

    @property
    def group_bytes_max(self) -> int:
        """The most bytes that one append may write, since it must fit into one segment."""
        return self.segment_bytes - SEGMENT_HEADER_BYTES

    def group_bytes(self, sizes: Iterable[int]) -> int:
        """Return the total bytes of one append, given its record sizes including headers.

        Raises:
            TooLarge: a record or the group exceeds its limit.
        """
        total = 0
        largest = HEADER_BYTES + self.max_record_bytes
        for nbytes in sizes:
            if nbytes > largest:
                raise TooLarge(
                    f"a record body of {nbytes - HEADER_BYTES} bytes exceeds max_record_bytes, "
                    f"{self.max_record_bytes}"
                )
            total += nbytes
        self.check_group(total)
        return total

    def check_group(self, nbytes: int) -> None:
        """Raise TooLarge if an append of `nbytes` bytes does not fit into one segment."""
        if nbytes > self.group_bytes_max:
            raise TooLarge(
                f"an append of {nbytes} bytes exceeds the segment capacity of "
                f"{self.group_bytes_max} bytes: split it"
            )
