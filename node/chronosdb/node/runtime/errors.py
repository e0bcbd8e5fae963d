"""The only map from the parts' errors to the errors of the contract."""

from __future__ import annotations

from chronosdb.raft import Outcome, RefusedError, Result, Status
from chronosdb.wal import (
    DiskFull,
    LogClosed,
    OutOfFiles,
    UnreadableRecord,
    ViewsCorrupt,
    ViewsUnavailable,
    WalError,
)
from chronosdb.wire.errors import (
    ChronosError,
    Conflict,
    InvalidArgument,
    NotFound,
    Overloaded,
    Timeout,
)

_BY_STATUS: dict[Status, type[ChronosError]] = {
    Status.CONFLICT: Conflict,
    Status.NOT_FOUND: NotFound,
    Status.INVALID: InvalidArgument,
    Status.LIMIT: InvalidArgument,
    Status.NOT_NOW: Overloaded,
    Status.STALE: Overloaded,
}


def from_log_error(error: WalError) -> ChronosError:
    """What a client is told when a log or the disk refused."""
    match error:
        case LogClosed():
            return Overloaded("the node is shutting down; try again when it is back")
        case DiskFull():
            return Overloaded(f"no disk space: {error}")
        case OutOfFiles():
            return Overloaded(str(error))
        case UnreadableRecord():
            return ChronosError(f"reading the log failed: {error}")
        case ViewsCorrupt() | ViewsUnavailable():
            return ChronosError(str(error))
        case _:
            return ChronosError(f"the log is damaged: {error}")


def check(outcome: Outcome) -> Result:
    """The result of a metadata command that succeeded.

    Raises:
        ChronosError: it did not, or nobody knows.
    """
    match outcome:
        case Result(ok=True):
            return outcome
        case Result():
            raise _BY_STATUS.get(outcome.status, ChronosError)(outcome.detail)
        case RefusedError():
            raise Overloaded(f"the metadata takes no commands now: {outcome}")
        case _:
            raise Timeout(f"whether the metadata took the command is not known: {outcome}")
