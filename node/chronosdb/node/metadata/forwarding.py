"""Encodes the Raft leader's response to a forwarded command (no I/O)."""

from typing import Final

import msgspec

from chronosdb.raft import (
    NotLeadingError,
    Outcome,
    OutcomeUnknownError,
    RefusedError,
    Result,
)

_NOT_LEADING: Final = "not_leading"
_REFUSED: Final = "refused"
_UNKNOWN: Final = "unknown"


class _Response(msgspec.Struct, frozen=True, array_like=True):
    #: A result's four fields, if there is one.
    result: tuple[str, str, bool, int] | None
    #: Otherwise, the kind of error and its message.
    meaning: str
    text: str
    #: A node that has applied up to this index sees the command's effect.
    applied_index: int


_DECODER = msgspec.msgpack.Decoder(_Response)


def pack(outcome: Outcome, applied_index: int) -> bytes:
    """Encode a command's outcome with the leader's applied index."""
    match outcome:
        case Result():
            fields = (outcome.status.value, outcome.detail, outcome.created, outcome.id)
            response = _Response(fields, "", "", applied_index)
        case NotLeadingError():
            response = _Response(None, _NOT_LEADING, str(outcome), applied_index)
        case RefusedError():
            response = _Response(None, _REFUSED, str(outcome), applied_index)
        case _:
            response = _Response(None, _UNKNOWN, str(outcome), applied_index)
    return msgspec.msgpack.encode(response)


def unpack(body: bytes) -> tuple[Outcome, int]:
    """Decode a forwarded command's outcome; a malformed response counts as "outcome unknown"."""
    try:
        response = _DECODER.decode(body)
        if response.result is not None:
            return Result.from_plain(response.result), response.applied_index
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        return OutcomeUnknownError(f"cannot decode the Raft leader's response: {error}"), 0
    if response.meaning == _NOT_LEADING:
        return NotLeadingError(response.text), response.applied_index
    if response.meaning == _REFUSED:
        return RefusedError(response.text), response.applied_index
    return OutcomeUnknownError(response.text), response.applied_index
