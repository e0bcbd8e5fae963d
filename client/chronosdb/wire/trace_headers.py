"""The headers of W3C trace context. They differ between the attempts of one publish."""

from typing import Final

import msgspec

from chronosdb.wire.unreadable import UNREADABLE

TRACE_HEADERS: Final = frozenset({"traceparent", "tracestate", "baggage"})

_decode = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


def same_headers(first: bytes, second: bytes) -> bool:
    """Return whether two encoded maps of headers are equal, apart from trace headers."""
    try:
        return first == second or _untraced(first) == _untraced(second)
    except UNREADABLE:
        return False


def _untraced(raw: bytes) -> list[tuple[str, msgspec.Raw]]:
    return [item for item in _decode(raw).items() if item[0] not in TRACE_HEADERS] if raw else []
