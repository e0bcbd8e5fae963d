"""The encoding of runs: the ranges of delivery sequence numbers by which a client acks events.

On the wire, each range is a half-open (start, stop) pair of 64-bit integers.
"""

import struct
from array import array
from collections.abc import Iterable
from itertools import chain
from operator import ge

from chronosdb.sched import ATTEMPTS_MAX, RunSet
from chronosdb.wire.errors import InvalidArgument, ProtocolError
from chronosdb.wire.limits import MAX_ACK_RUNS, MAX_DELAY_MS, MAX_EXTEND_MS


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
    if min(flat, default=0) < 0 or any(map(ge, flat[0::2], flat[1::2])):
        raise ProtocolError("a range of delivery positions must not be empty or negative")
    # Merge unsorted ranges, because repeated ones would multiply the work. `iter` is needed because
    # `list` would otherwise reserve room for every integer in the set.
    return runs if flat == sorted(flat) else list(iter(RunSet(runs)))


def decode_running(raw: memoryview) -> list[tuple[int, int, int, int]]:
    """Decode and validate the leases in `HeldLeases`. Raises ProtocolError."""
    if len(raw) % 32 or len(raw) > 32 * MAX_ACK_RUNS:
        raise ProtocolError(f"a report holds up to {MAX_ACK_RUNS} leases of 32 bytes each")
    leases = sorted(struct.iter_unpack("<qqqq", raw))
    reached = 0
    for start, stop, attempt, lease_ms in leases:
        if not reached <= start < stop:
            raise ProtocolError("reported leases must not be empty, negative or overlapping")
        if not (1 <= attempt <= ATTEMPTS_MAX and 1 <= lease_ms <= MAX_EXTEND_MS):
            raise ProtocolError("the attempt or the duration of a reported lease is out of range")
        reached = stop
    return leases


def encode_runs(runs: Iterable[tuple[int, int]]) -> bytes:
    """Encode (start, stop) ranges for a response."""
    return array("q", chain.from_iterable(runs)).tobytes()


def decode_times(raw: bytes) -> dict[int, int]:
    """Decode and validate the running times in `Buffered`. Raises ProtocolError."""
    if len(raw) % 16 or len(raw) > 16 * MAX_ACK_RUNS:
        raise ProtocolError(f"a report holds up to {MAX_ACK_RUNS} running times of 16 bytes each")
    times = dict(struct.iter_unpack("<qq", raw))
    if not all(0 <= ms <= MAX_DELAY_MS for ms in times.values()):
        raise ProtocolError("a reported running time is out of range")
    return times
