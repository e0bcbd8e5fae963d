"""The transactional Kafka producers that a partition coordinates, and their transactions."""

from math import inf
from typing import Final

import msgspec
from msgspec import Struct

from chronosdb.node.partition.stored import producer_records, records
from chronosdb.node.partition.stored.producer_records import Producer, Status
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.stored.relay_records import KafkaEntry, Serial
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views.outbox import EffectOutbox, size_in_memory
from chronosdb.wal import KeyValue, Log, Record
from chronosdb.wire.messages import LogName

#: A range of LSNs that holds one record.
_Span = tuple[int, int]


class OpenTransaction(Struct):
    """The entries of an open transaction."""

    spans: list[_Span] = []
    entries: list[KafkaEntry] = []
    nbytes: int = 0
    #: The group and partition of each offset among the entries.
    offsets: set[tuple[str, LogName]] = set()


class Released(Struct, frozen=True, array_like=True):
    """A committed transaction whose entries may still be in the outbox."""

    key: bytes
    first_lsn: int
    #: The last entry for each target.
    last: list[tuple[LogName, Serial]]
    offsets: list[tuple[str, LogName]]


_decode: Final = msgspec.msgpack.Decoder(
    tuple[dict[bytes, Producer], list[_Span], list[Released]]
).decode


class Producers(View):
    """The view of PRODUCERS and HOLD records. Transactional ids are known by a 16-byte key."""

    def __init__(self, store: KeyValue, log: Log, outbox: EffectOutbox) -> None:
        self._store = store
        self._log = log
        self._outbox = outbox
        self.clear()

    def clear(self) -> None:
        #: Roughly in the order of their last use.
        self.states: dict[bytes, Producer] = {}
        #: The keys whose status is OPEN.
        self.open: dict[bytes, Producer] = {}
        self.held: dict[bytes, OpenTransaction] = {}
        #: The memory of all held entries.
        self.nbytes = 0
        self._released: list[Released] = []
        self._prune_at = 0
        self._is_used = False

    def released(self) -> list[Released]:
        """Return the committed transactions that still have entries in the outbox."""
        has = self._outbox.has
        self._released = [one for one in self._released if any(has(*last) for last in one.last)]
        self._prune_at = 2 * len(self._released) + 16
        return self._released

    def unfinished(self) -> list[tuple[bytes, int, float]]:
        """List the key, first LSN and commit LSN of each transaction that is open or being relayed."""
        found = [(one.key, one.first_lsn, one.last[0][1].end_lsn) for one in self.released()]
        return [*found, *((key, held.spans[0][0], inf) for key, held in self.held.items())]

    def first_lsns(self) -> dict[bytes, int]:
        """Return, by key, the LSN from which HOLD records are needed to rebuild this state."""
        lsns = {key: held.spans[0][0] for key, held in self.held.items()}
        return lsns | {one.key: one.first_lsn for one in reversed(self.released())}

    def apply(self, record: Record, start_lsn: int) -> None:
        """Apply a HOLD or PRODUCERS record. `start_lsn` is the end of the previous whole record."""
        self._is_used = self._outbox.is_used = True
        if record.kind == Kind.HOLD:
            self._apply_hold_record(record, start_lsn)
            return
        for key, producer in producer_records.read_producers(record).items():
            self._set(key, producer)
            if key in self.held and key not in self.open:
                held = self.held.pop(key)
                self.nbytes -= held.nbytes
                if producer is not None and producer.status is Status.COMMITTED:
                    self._release(key, held, record)

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        """Copy the state now, and encode it lazily. Held entries are read from the log again."""
        if not self._is_used:
            return Changes()
        spans = sorted(span for held in self.held.values() for span in held.spans)
        copies = [(dict(self.states), spans, list(self.released()))]
        return Changes((b"", msgspec.msgpack.encode(copy)) for copy in copies)

    def load(self, _lsn: int, /) -> None:
        """Restore a checkpoint. Retention deletes only the records of finished transactions."""
        if (saved := self._store.get(b"")) is None:
            return
        self._is_used = True
        states, spans, self._released = _decode(saved)
        for key, producer in states.items():
            self._set(key, producer)
        for start_lsn, stop_lsn in spans:
            if start_lsn >= self._log.start_lsn:
                for part in records.flatten(self._log.scan(start_lsn, stop_lsn)):
                    if part.kind == Kind.HOLD:
                        self._apply_hold_record(part, start_lsn)

    def _set(self, key: bytes, producer: Producer | None) -> None:
        if producer == self.states.get(key):  # Retention has restated it.
            return
        self.states.pop(key, None)
        self.open.pop(key, None)
        if producer is not None:
            self.states[key] = producer
            if producer.status is Status.OPEN:
                self.open[key] = producer

    def _apply_hold_record(self, record: Record, start_lsn: int) -> None:
        """Add the entries of a HOLD record to their open transaction."""
        key, entries = producer_records.read_hold(record)
        held = self.held.setdefault(key, OpenTransaction())
        nbytes = sum(map(size_in_memory, entries))
        held.spans.append((start_lsn, record.next_lsn))
        held.entries += entries
        held.offsets.update((one.offset.group, one.target) for one in entries if one.offset)
        held.nbytes += nbytes
        self.nbytes += nbytes

    def _release(self, key: bytes, held: OpenTransaction, record: Record) -> None:
        """Move the entries of a transaction to the outbox, because `record` commits it."""
        entries = enumerate(held.entries)
        numbered = [(Serial(record.ts_ms, record.next_lsn, i), entry) for i, entry in entries]
        last = {entry.target: serial for serial, entry in numbered}
        self._outbox.add(numbered)
        self._released.append(Released(key, held.spans[0][0], [*last.items()], [*held.offsets]))
        if len(self._released) > self._prune_at:
            self.released()
