"""The wire encoding of position ranges (runs): half-open pairs of i64."""

from __future__ import annotations

from chronosdb.wire.errors import InvalidArgument, ProtocolError
from chronosdb.wire.limits import MAX_ACK_RUNS


def decode_runs(raw: memoryview) -> list[tuple[int, int]]:
    """Decode and validate the position ranges of a message.

    Raises:
        ProtocolError: the bytes are not pairs, or a range is empty or negative.
        InvalidArgument: there are too many ranges.
    """
    if len(raw) % 16:
        raise ProtocolError(
            f"position ranges must be 16-byte pairs of i64, but got {len(raw)} bytes"
        )
    if len(raw) > 16 * MAX_ACK_RUNS:
        raise InvalidArgument(
            f"{len(raw) // 16} position ranges in one message; at most {MAX_ACK_RUNS} are allowed"
        )
    flat = raw.cast("q").tolist()
    runs = list(zip(flat[0::2], flat[1::2], strict=True))
    if any(not 0 <= start < stop for start, stop in runs):
        raise ProtocolError("a range of delivery positions must not be empty or negative")
    return runs
