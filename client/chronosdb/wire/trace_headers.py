"""The headers that differ between the attempts of one publish, such as those of W3C trace context."""

from typing import Final

import msgspec

from chronosdb.wire.unreadable import UNREADABLE

TRACE_HEADERS: Final = frozenset({"traceparent", "tracestate", "baggage"})
#: A task's `send_in` adds a token, by which its handle can tell its job from the id's earlier one.
_JOB_CALL_HEADERS: Final = TRACE_HEADERS | {"send"}

_decode = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


def same_headers(first: bytes, second: bytes) -> bool:
    """Return whether two encoded maps of headers are equal, apart from those that name one call."""
    try:
        return first == second or _compared(first) == _compared(second)
    except UNREADABLE:
        return False


def _compared(raw: bytes) -> list[tuple[str, msgspec.Raw]]:
    headers = _decode(raw) if raw else {}
    ignored = _JOB_CALL_HEADERS if "task" in headers else TRACE_HEADERS
    return [item for item in headers.items() if item[0] not in ignored]
