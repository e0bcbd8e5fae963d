"""The log records that carry a transaction's effects from one partition to another.

The *source* partition logs ENQUEUE with the transaction. The *target* logs RECEIVED together with
the effects. The source then logs RELAYED, and forgets them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from chronosdb.node.partition.stored.records import Group, Kind
from chronosdb.wal import Draft, Record
from chronosdb.wire import EventBatch
from chronosdb.wire.effects import Effects
from chronosdb.wire.messages import LogName

#: The most that an effect takes besides its body, even as a dead letter.
_EFFECT_OVERHEAD: Final = 1536
#: Keeps a batch of entries well within one peer frame.
_WEIGHT_MAX: Final = 2 * 1024 * 1024


class Serial(NamedTuple):
    """The sequence number of an outbox entry, derived from the record that holds the entry.

    The time comes first, so that numbers still grow after a recovery that lost the end of a log.
    """

    ts_ms: int
    end_lsn: int
    entry: int


NO_SERIAL: Final = Serial(0, 0, 0)


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Effects for one partition. Topic id 0 means a dead-letter topic, to be created on demand."""

    target: LogName
    verbs: bytes
    batch: bytes

    @property
    def effects(self) -> Effects:
        """The decoded effects."""
        return Effects(self.verbs, EventBatch(self.batch))

    @property
    def weight(self) -> int:
        """An upper bound on the log bytes needed to apply or dead-letter the effects."""
        return len(self.batch) + _EFFECT_OVERHEAD * len(self.verbs)


class KafkaEntry(Entry, frozen=True, array_like=True, gc=False):
    """An entry of a Kafka producer: either effects, or a group's offset and no verbs."""

    offset: Group | None

    @property
    def weight(self) -> int:
        """An upper bound on the log bytes needed to apply the entry."""
        text = 0 if self.offset is None else _EFFECT_OVERHEAD + len(self.offset.metadata.encode())
        return super().weight + text


class _Enqueued(Entry, frozen=True, array_like=True, gc=False):
    """An entry in an ENQUEUE record. Only a `KafkaEntry` has the last field."""

    offset: Group | bool | None = False

    def entry(self) -> Entry:
        if isinstance(self.offset, bool):
            return Entry(self.target, self.verbs, self.batch)
        return KafkaEntry(self.target, self.verbs, self.batch, self.offset)


Numbered = tuple[Serial, Entry]

_encode = msgspec.msgpack.Encoder().encode
_decode_entries = msgspec.msgpack.Decoder(list[_Enqueued]).decode
_decode_received = msgspec.msgpack.Decoder(dict[bytes, Serial]).decode
_decode_relayed = msgspec.msgpack.Decoder(tuple[LogName, Serial]).decode


def entries_of(target: LogName, effects: Effects, record_bytes: int) -> Iterator[Entry]:
    """Split effects into entries that each fit into one record of the target."""
    entry = Entry(target, effects.verbs, bytes(effects.batch.blob))
    count = len(effects.verbs)
    if count == 1 or entry.weight <= min(record_bytes, _WEIGHT_MAX):
        yield entry
    else:
        for half in (range(count // 2), range(count // 2, count)):
            yield from entries_of(target, effects.select(half), record_bytes)


def leading(entries: Iterable[Numbered], record_bytes: int) -> list[Numbered]:
    """Return the first entries that fit into one record, and at least one if there are any."""
    taken: list[Numbered] = []
    left = min(record_bytes, _WEIGHT_MAX)
    for numbered in entries:
        left -= numbered[1].weight
        if taken and left < 0:
            break
        taken.append(numbered)
    return taken


def enqueue(entries: Sequence[Entry], ts_ms: int, epoch: int) -> Draft:
    """Build an ENQUEUE record, which adds entries to the partition's outbox."""
    return Draft(Kind.ENQUEUE, ts_ms, (_encode(entries),), epoch=epoch)


def received(serials: Mapping[bytes, Serial], ts_ms: int, epoch: int) -> Draft:
    """Build a RECEIVED record: the last entry applied from each source, by the source's log id."""
    return Draft(Kind.RECEIVED, ts_ms, (_encode(serials),), epoch=epoch)


def relayed(target: LogName, serial: Serial, ts_ms: int, epoch: int) -> Draft:
    """Build a RELAYED record, which removes a target's entries up to `serial` from the outbox."""
    return Draft(Kind.RELAYED, ts_ms, (_encode((target, serial)),), epoch=epoch)


def read_enqueue(record: Record) -> list[Numbered]:
    """Decode an ENQUEUE record, and number its entries."""
    entries = enumerate(_decode_entries(record.body))
    return [(Serial(record.ts_ms, record.next_lsn, i), one.entry()) for i, one in entries]


def read_received(record: Record) -> dict[bytes, Serial]:
    """Decode a RECEIVED record."""
    return _decode_received(record.body)


def read_relayed(record: Record) -> tuple[LogName, Serial]:
    """Decode a RELAYED record."""
    return _decode_relayed(record.body)
