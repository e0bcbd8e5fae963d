"""A partition's committed effects that other partitions have yet to confirm."""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from chronosdb.node.partition.stored import relay_records
from chronosdb.node.partition.stored.erased import without_keys
from chronosdb.node.partition.stored.records import Erasure, Kind
from chronosdb.node.partition.stored.relay_records import (
    NO_SERIAL,
    Entry,
    KafkaEntry,
    Numbered,
    Serial,
)
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.wal import KeyValue, Record
from chronosdb.wire.errors import Overloaded
from chronosdb.wire.messages import LogName

#: The backlog of one target at which further transactions for it are refused.
_TARGET_BYTES: Final = 16 * 1024 * 1024
#: Above this total, only targets with a small backlog take more.
_TOTAL_BYTES: Final = 64 * 1024 * 1024
_SMALL_BYTES: Final = 64 * 1024
#: The memory of an entry besides its batch.
_ENTRY_BYTES: Final = 512


class _Saved(msgspec.Struct, frozen=True, array_like=True):
    entries: list[Numbered]
    received: dict[bytes, Serial]
    kafka_entries: list[tuple[Serial, KafkaEntry]] = []


_decode: Final = msgspec.msgpack.Decoder(_Saved).decode


def size_in_memory(entry: Entry) -> int:
    """Estimate the bytes that an entry takes while it waits."""
    offset = entry.offset if isinstance(entry, KafkaEntry) else None
    return _ENTRY_BYTES + len(entry.batch) + (len(offset.metadata) if offset else 0)


class EffectOutbox(View):
    """The queue of outgoing effects for each target, and the last effect received from each source."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        #: Called with the target of each new entry.
        self.on_added: Callable[[LogName], None] = lambda _: None
        self.clear()

    def clear(self) -> None:
        #: Invariant: each queue is in serial order, and none is empty.
        self.queues: dict[LogName, deque[Numbered]] = {}
        #: By the source's log id. Entries up to these have been applied (guarantee I20).
        self.received: dict[bytes, Serial] = {}
        #: The number of queued effects.
        self.backlog = 0
        #: Whether the partition has sent or received any effect.
        self.is_used = False
        self._nbytes = Counter[LogName]()

    def load(self, _lsn: int, /) -> None:
        if (saved := self._store.get(b"")) is not None:
            state = _decode(saved)
            self.is_used = True
            self.received = state.received
            self.add(sorted([*state.entries, *state.kafka_entries], key=lambda one: one[0]))

    @property
    def oldest(self) -> Serial | None:
        """The serial of the oldest queued entry. Retention must keep its record."""
        return min((queue[0][0] for queue in self.queues.values()), default=None)

    @property
    def nbytes(self) -> int:
        """The memory of the queued entries."""
        return self._nbytes.total()

    def has(self, target: LogName, serial: Serial) -> bool:
        """Tell whether an entry that was added is still queued."""
        return target in self.queues and self.queues[target][0][0] <= serial

    def check_capacity(self, target: LogName) -> None:
        """Raise Overloaded if the backlog for `target` is at its limit."""
        nbytes = self._nbytes[target]
        if nbytes >= _TARGET_BYTES or (nbytes >= _SMALL_BYTES and self.nbytes >= _TOTAL_BYTES):
            raise Overloaded(
                f"{nbytes} bytes of earlier transactions still wait for partition {target.partition}"
                f" of topic {target.topic!r}; nothing was committed: try again when it has caught up",
                details={"topic": target.topic},
            )

    def apply(self, record: Record) -> None:
        """Apply an ENQUEUE, RECEIVED or RELAYED record."""
        self.is_used = True
        if record.kind == Kind.ENQUEUE:
            self.add(relay_records.read_enqueue(record))
        elif record.kind == Kind.RELAYED:
            self._remove(*relay_records.read_relayed(record))
        else:
            for source, serial in relay_records.read_received(record).items():
                self.received[source] = max(serial, self.received.get(source, NO_SERIAL))

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        """Copy the state now, and encode it lazily in the checkpoint thread."""
        entries = [numbered for queue in self.queues.values() for numbered in queue]
        native = [(serial, one) for serial, one in entries if not isinstance(one, KafkaEntry)]
        kafka = [(serial, one) for serial, one in entries if isinstance(one, KafkaEntry)]
        copies = [_Saved(native, dict(self.received), kafka)] if self.is_used else []
        return Changes((b"", msgspec.msgpack.encode(copy)) for copy in copies)

    def add(self, entries: Iterable[Numbered]) -> None:
        """Queue entries whose serials are above all earlier ones."""
        for serial, entry in entries:
            self.queues.setdefault(entry.target, deque()).append((serial, entry))
            self._count(entry, 1)
            self.on_added(entry.target)

    def erase(self, erasure: Erasure) -> None:
        """Blank the queued publishes of an erased key, so that their targets skip them."""
        for queue in self.queues.values() if erasure.waiting else ():
            for _ in range(len(queue)):
                serial, entry = queue.popleft()
                queue.append((serial, without_keys(entry, {erasure.copies})))

    def _remove(self, target: LogName, last: Serial) -> None:
        """Drop a target's entries up to the serial `last`, which the target has confirmed."""
        queue = self.queues.get(target)
        while queue and queue[0][0] <= last:
            self._count(queue.popleft()[1], -1)
            if not queue:
                del self.queues[target], self._nbytes[target]

    def _count(self, entry: Entry, sign: int) -> None:
        self.backlog += sign * (len(entry.verbs) or 1)
        self._nbytes[entry.target] += sign * size_in_memory(entry)
