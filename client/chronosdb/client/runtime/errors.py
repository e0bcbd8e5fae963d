"""Conversion of network errors to `ChronosError`.

The client stores failures as `Failed` messages, so a lost connection is handled like an error
response, and each waiter raises its own exception object.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import anyio

from chronosdb.wire.errors import ChronosError, ConnectionLost, error_from_wire
from chronosdb.wire.messages import Failed

_STREAM_ERRORS: Final = (
    OSError,
    anyio.EndOfStream,
    anyio.BrokenResourceError,
    anyio.ClosedResourceError,
)


@contextmanager
def stream_errors(operation: str) -> Iterator[None]:
    """Convert stream errors to ConnectionLost. `operation` is a word such as "sending"."""
    try:
        yield
    except anyio.EndOfStream:
        raise ConnectionLost(f"the node closed the connection while {operation}") from None
    except _STREAM_ERRORS as error:
        text = str(error) or type(error).__name__
        raise ConnectionLost(f"the connection failed while {operation}: {text}") from error


def leaf_exceptions(error: BaseException) -> Iterator[BaseException]:
    """Yield the individual exceptions inside nested exception groups."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from leaf_exceptions(inner)
    else:
        yield error


def to_failed(error: ChronosError, request: int = 0) -> Failed:
    """Convert an exception to a `Failed` message, the protocol's error response."""
    return Failed(request, error.code, error.message, error.retryable, error.details)


def to_error(failed: Failed) -> ChronosError:
    """Convert a `Failed` message, the protocol's error response, to a new exception."""
    return error_from_wire(
        failed.code, failed.message, retryable=failed.retryable, details=failed.details
    )


def not_sent() -> ConnectionLost:
    """Return the error for a queued request that is dropped because no caller waits for it."""
    return ConnectionLost("the request was not sent because its caller stopped waiting")


def client_closed(what: str = "client") -> ConnectionLost:
    """Build the non-retryable error for using a closed client or publisher."""
    return _permanent_loss(f"the {what} is closed: use it inside its `with` or `async with` block")


def client_forked() -> ConnectionLost:
    """Build the non-retryable error for using an inherited subscription or publisher after a fork."""
    return _permanent_loss(
        "this object belongs to the process from which this one was forked:"
        " get a new one from the client after the fork"
    )


def _permanent_loss(message: str) -> ConnectionLost:
    error = ConnectionLost(message)
    error.retryable = False
    return error
