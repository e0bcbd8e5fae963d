"""Errors raised by logs, disks and the key-value stores derived from logs."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from chronosdb.wal.recovery import Recovery


class WalError(Exception):
    """Base class of this package's errors."""


class DiskFull(WalError, OSError):
    """The disk is full and nothing was written. Free space and retry.

    Also an OSError, for callers that handle all disk errors alike.
    """


class Locked(WalError):
    """Another process holds the lock: stop it, or use another directory."""


class TooLarge(WalError):
    """A record or a batch of records exceeds a size limit in LogOptions; nothing was written."""


class LogFailed(WalError):
    """A write or fsync failed (see `__cause__`). The Log rejects writes until it is reopened."""


class LogClosed(WalError):
    """The Log is closed, or a write was attempted on a read-only Log."""


class LogMissing(WalError):
    """There is no log in this directory."""


class WrongLog(WalError):
    """The directory holds the log of another cluster or partition."""


class LogCorrupt(WalError):
    """Durable data is missing or corrupt. No file was changed; `recovery` has the details."""

    def __init__(self, recovery: Recovery) -> None:
        super().__init__(str(recovery))
        self.recovery = recovery


class CorruptRecord(WalError):
    """There is no valid record at `lsn`; `why` says which check failed."""

    def __init__(self, lsn: int, why: str) -> None:
        super().__init__(f"no valid record at lsn {lsn}: {why}")
        self.lsn = lsn
        self.why = why
        #: The file, and what else the log's reader knows.
        self.context = ""

    def __str__(self) -> str:
        return super().__str__() + self.context


class UnreadableRecord(CorruptRecord):
    """A disk read at `lsn` failed (see `__cause__`). The record itself may be intact."""


class OutOfFiles(WalError):
    """A segment cannot be opened for lack of file descriptors; the log itself is intact."""


class BadCopy(WalError):
    """Records from another replica are invalid or do not fit this log; nothing was written."""


class PartialRepair(BadCopy):
    """The repair covers only part of an unreadable disk block, which must be written whole.

    Retry with all records from `start_lsn` to `stop_lsn`.
    """

    def __init__(self, start_lsn: int, stop_lsn: int) -> None:
        super().__init__(
            f"repairing a bad sector needs all records from lsn {start_lsn} to {stop_lsn}"
        )
        self.start_lsn = start_lsn
        self.stop_lsn = stop_lsn


class UnreadableTail(UnreadableRecord):
    """The disk block at the end of the log is unreadable; it is repaired when the log closes."""


class OutOfRange(WalError):
    """The requested LSN, event offset, delivery position or time is outside the log."""


class ViewsCorrupt(WalError):
    """The LevelDB store derived from the log is corrupt: close it and rebuild it from the log."""


class ViewsUnavailable(WalError):
    """The LevelDB store is temporarily unusable and was not changed. Fix the cause and retry."""


class LevelDbMissing(ModuleNotFoundError, WalError):
    """No build of plyvel is installed."""
