"""HIDE records, with which a partition gives up the events that a split has moved to others."""

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from chronosdb.node.partition.stored.records import Kind
from chronosdb.sched import PendingSet
from chronosdb.wal import Draft, Record


class Hidden(NamedTuple):
    """The body of a HIDE record."""

    #: In the last record of a split, the new partition count. In the others, 0.
    partitions: int
    offsets: PendingSet
    #: The positions of those moved events that had fired.
    positions: PendingSet


_decode: Final = msgspec.msgpack.Decoder(tuple[int, bytes, bytes]).decode


def read_hidden(record: Record) -> Hidden:
    """Decode a HIDE record."""
    partitions, offsets, positions = _decode(record.body)
    return Hidden(partitions, PendingSet.from_bytes(offsets), PendingSet.from_bytes(positions))


def hide(hidden: Hidden, max_bytes: int, ts_ms: int, epoch: int) -> list[Draft]:
    """Build the HIDE records of a split, whose sets take at most `max_bytes` each."""
    nothing = PendingSet().to_bytes()
    bodies = [(0, part, nothing) for part in _parts(hidden.offsets, max_bytes)]
    bodies += [(0, nothing, part) for part in _parts(hidden.positions, max_bytes)]
    bodies.append((hidden.partitions, nothing, nothing))
    return [Draft(Kind.HIDE, ts_ms, (msgspec.msgpack.encode(b),), epoch=epoch) for b in bodies]


def _parts(numbers: PendingSet, max_bytes: int) -> Iterator[bytes]:
    """Encode a set, halving its range until each part is small enough."""
    lowest = numbers.min()
    highest = numbers.max()
    if lowest is None or highest is None:
        return
    encoded = numbers.to_bytes()
    if len(encoded) <= max_bytes or lowest == highest:
        yield encoded
        return
    middle = (lowest + highest + 1) // 2
    yield from _parts(numbers.between(lowest, middle), max_bytes)
    yield from _parts(numbers.between(middle, highest + 1), max_bytes)
