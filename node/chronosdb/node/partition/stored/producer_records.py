"""The log records of Kafka transactions, which are all in the log of the producer's coordinator.

HOLD records collect a transaction's entries. The PRODUCERS record that ends it either moves them to
the outbox or drops them, so one record decides the whole transaction (guarantee I20).
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

import msgspec

from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.stored.relay_records import KafkaEntry
from chronosdb.wal import Draft, Record


class Status(IntEnum):
    """The state of a producer's last transaction. The numbers are stored on disk."""

    #: It has begun none in this epoch.
    NONE = 0
    OPEN = 1
    COMMITTED = 2
    ABORTED = 3


class Identity(NamedTuple):
    """The numbers by which one incarnation of a producer identifies itself."""

    producer_id: int
    epoch: int


class Producer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a transactional id."""

    identity: Identity
    #: The identity that may still claim the current one: it timed out, or asked for a new epoch.
    previous: Identity | None
    timeout_ms: int
    status: Status
    #: The time of the last change of status.
    since_ms: int


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_producers: Final = msgspec.msgpack.Decoder(dict[bytes, Producer | None]).decode
_decode_hold: Final = msgspec.msgpack.Decoder(tuple[bytes, list[KafkaEntry]]).decode


def producers(changed: Mapping[bytes, Producer | None], ts_ms: int, epoch: int) -> Draft:
    """Build a PRODUCERS record: states by the key of their transactional id. None forgets an id."""
    return Draft(Kind.PRODUCERS, ts_ms, (_encode(changed),), epoch=epoch)


def hold_record(key: bytes, entries: Sequence[KafkaEntry], ts_ms: int, epoch: int) -> Draft:
    """Build a HOLD record, which adds entries to a producer's open transaction."""
    return Draft(Kind.HOLD, ts_ms, (_encode((key, entries)),), epoch=epoch)


def read_producers(record: Record) -> dict[bytes, Producer | None]:
    """Decode a PRODUCERS record."""
    return _decode_producers(record.body)


def read_hold(record: Record) -> tuple[bytes, list[KafkaEntry]]:
    """Decode a HOLD record."""
    return _decode_hold(record.body)
