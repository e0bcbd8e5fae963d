"""The ChronosDB exceptions and their wire codes.

A publish can always be retried with the same message id: the event is stored only once.
"""

from collections.abc import Sequence
from typing import Any, ClassVar

#: Why a busy node refuses a request or a connection. Clients recognize the latter by it.
OVERLOADED = "the node has more requests than it can serve; try again later"


class ChronosError(Exception):
    """Base class of all ChronosDB errors.

    Attributes:
        code: A stable identifier of the error type.
        message: A human-readable description, which may change between releases.
        retryable: Whether the same request may succeed later.
        details: Machine-readable context, such as the conflicting message ids.
    """

    code: ClassVar[str] = "internal"
    retryable: bool = False

    def __init__(self, message: str, *, details: dict[str, Any] | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.details: dict[str, Any] = details or {}


class ConnectionLost(ChronosError):
    """The connection failed or could not be opened. Requests in flight may have succeeded."""

    code = "connection_lost"
    retryable = True


class TlsError(ConnectionLost):
    """TLS failed: a certificate was rejected, or only one side uses TLS.

    It is retryable, so that running clients recover when a certificate is replaced.
    """

    code = "tls"


class Timeout(ChronosError):
    """No response arrived before the deadline. The request may have succeeded."""

    code = "timeout"
    retryable = True


class NotLeader(ChronosError):
    """The node does not lead the partition. `details["leader"]` names the leader, if known."""

    code = "not_leader"
    retryable = True


class Overloaded(ChronosError):
    """A queue or the disk is full. Nothing was stored; retry later."""

    code = "overloaded"
    retryable = True


class Conflict(ChronosError):
    """The request conflicts with existing state, such as a message id in use.

    Nothing was stored, except the events that `publish_many` lists in `details["stored"]`.
    """

    code = "conflict"


class NotFound(ChronosError):
    """The topic, partition, group, schedule, node or subscription does not exist."""

    code = "not_found"


class LeaseLost(ChronosError):
    """The delivery lease has ended: the ack timeout passed or the event was reassigned."""

    code = "lease_lost"


class AuthError(ChronosError):
    """The node rejected the credentials, or the user lacks the grant in `details["needs"]`."""

    code = "auth"


class ProtocolError(ChronosError):
    """The peer sent bytes or a message that the protocol does not allow."""

    code = "protocol"


class InvalidArgument(ChronosError, ValueError):
    """An argument is invalid. The message states the allowed values."""

    code = "invalid_argument"


_BY_CODE: dict[str, type[ChronosError]] = {
    cls.code: cls
    for cls in (
        ConnectionLost,
        TlsError,
        Timeout,
        NotLeader,
        Overloaded,
        Conflict,
        NotFound,
        LeaseLost,
        AuthError,
        ProtocolError,
        InvalidArgument,
    )
}


def error_from_wire(
    code: str, message: str, *, retryable: bool, details: dict[str, Any]
) -> ChronosError:
    """Build the exception for an error response. Unknown codes become `ChronosError`."""
    error = _BY_CODE.get(code, ChronosError)(message, details=details)
    error.retryable = retryable
    return error


def ids_taken(
    message_ids: Sequence[str], *, is_batch: bool = False, only_time: bool = False
) -> Conflict:
    """Build the error for message ids that were already published with different content.

    `only_time` says that the first id's event differs in nothing but its due time or expiry. The
    error names no other field, because a user who may only publish could guess them one by one.
    """
    difference = "other content (payload, key, headers or times)"
    advice = ""
    if only_time:
        difference = "another due time or expiry"
        advice = " A delay is safe to repeat, but a time that is computed anew is not."
    refused = "the batch" if is_batch else "this event"
    details: dict[str, Any] = {"message_id": message_ids[0], "message_ids": list(message_ids)}
    if only_time:
        details["only_time"] = True
    return Conflict(
        f"message id {message_ids[0]!r} was published before with {difference}, so {refused} was"
        f" not stored.{advice} Use a new id"
        ", or publish with replace=True (--replace) to replace the event",
        details=details,
    )
