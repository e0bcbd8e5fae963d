"""Mapping of storage and Raft failures to the errors that clients see."""

from chronosdb.common.advice import SEE_STATUS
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


def no_topic(name: str, advice: str = "") -> NotFound:
    """Return the error for a topic that does not exist."""
    return NotFound(f"there is no topic {name!r}{advice}", details={"topic": name})


def from_log_error(error: WalError) -> ChronosError:
    """Convert a log or disk error to the error reported to clients."""
    match error:
        case LogClosed():
            return Overloaded("the node is shutting down; try again when it is back")
        case DiskFull():
            return Overloaded(f"no disk space: {error}; {SEE_STATUS}")
        case OutOfFiles():
            return Overloaded(str(error))
        case UnreadableRecord():
            return ChronosError(f"reading the log failed: {error}")
        case ViewsCorrupt() | ViewsUnavailable():
            return ChronosError(str(error))
        case _:
            return ChronosError(f"the log is corrupt: {error}")


def check(outcome: Outcome) -> Result:
    """Return the result of a successful metadata command.

    Raises:
        ChronosError: the command failed, or its outcome is unknown.
    """
    match outcome:
        case Result(ok=True):
            return outcome
        case Result():
            raise _BY_STATUS.get(outcome.status, ChronosError)(outcome.detail)
        case RefusedError():
            raise Overloaded(f"the metadata cannot be changed now: {outcome}")
        case _:
            raise Timeout(f"the outcome of the metadata change is not known: {outcome}")
