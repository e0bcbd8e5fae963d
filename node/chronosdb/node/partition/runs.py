"""The encoding of runs: the ranges of delivery sequence numbers by which a client acks events.

On the wire, each range is a half-open (start, stop) pair of 64-bit integers.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from itertools import chain

from chronosdb.sched import RunSet
from chronosdb.wire.errors import InvalidArgument, ProtocolError
from chronosdb.wire.limits import MAX_ACK_RUNS


def decode_runs(raw: memoryview) -> list[tuple[int, int]]:
    """Decode and validate the (start, stop) ranges by which a client names delivered events.

    Raises:
        ProtocolError: the bytes are not pairs, or a range is empty or negative.
        InvalidArgument: there are too many ranges.
    """
    if len(raw) % 16:
        raise ProtocolError(
            f"the list of event ranges has {len(raw)} bytes, which is not a multiple of 16"
        )
    if len(raw) > 16 * MAX_ACK_RUNS:
        raise InvalidArgument(
            f"{len(raw) // 16} event ranges in one message; at most {MAX_ACK_RUNS} are allowed"
        )
    flat = raw.cast("q").tolist()
    if len(flat) == 2 and 0 <= flat[0] < flat[1]:
        return [(flat[0], flat[1])]
    runs = list(zip(flat[0::2], flat[1::2], strict=True))
    if any(not 0 <= start < stop for start, stop in runs):
        raise ProtocolError("a range of delivery positions must not be empty or negative")
    # Without repeats, which would multiply the work. Given the set itself, `list` would reserve
    # room for every integer in it.
    return runs if flat == sorted(flat) else list(iter(RunSet(runs)))


def encode_runs(runs: Iterable[tuple[int, int]]) -> bytes:
    """Encode (start, stop) ranges for a response."""
    return array("q", chain.from_iterable(runs)).tobytes()
