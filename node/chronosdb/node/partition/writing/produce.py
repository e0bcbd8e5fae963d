"""The proposal behind Kafka's Produce.

An idempotent producer numbers its records. Three results are stored with each of its batches, so its
state survives restarts and failovers: the batch's own, a digest of its records, and the next number.

The numbers alone do not identify a batch. If one partition refuses a request, KafkaJS takes back the
numbers of all its partitions, and uses them for other records. Such a batch is stored too. Its only
result has the digest in its id, so a retry of either batch is a duplicate.
"""

import struct
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple, override

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.relay_records import KafkaEntry
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.effects import EffectPlan, Reads, enqueue
from chronosdb.node.partition.writing.proposals import Placement, PublishOutcome, PublishProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.effects import Effects
from chronosdb.wire.errors import Conflict

#: Sequence numbers wrap around at this value.
_SEQUENCES: Final = 2**31
#: These result ids differ in length from each other and from the 16-byte ids of native requests.
_PRODUCER_RESULT_ID: Final = struct.Struct(">q")
_BATCH_RESULT_ID: Final = struct.Struct(">qhii")
#: Precedes a batch's result id, in the id of its digest.
_DIGEST_PREFIX: Final = b"records "
#: The stored result of a batch whose records did not all become new events.
_SCATTERED: Final = 2**63 - 1
#: The most that an outbox entry takes for its target's name and its batch's header.
_ENTRY_BYTES: Final = 384


class OutOfSequence(Conflict):
    """An earlier batch of the producer is missing."""


class StaleProducer(Conflict):
    """The producer has already written with a later epoch."""


class Sequenced(NamedTuple):
    """A batch's place in the output of an idempotent producer."""

    producer_id: int
    epoch: int
    sequence: int
    #: Whether a producer that the partition does not know, or has forgotten, may start here.
    may_start: bool
    #: 63 bits that identify the keys, values and headers.
    digest: int

    def within(self, partition: int) -> Sequenced:
        """Return this place under an id that only one partition uses for the producer.

        A partition that a split has created must ignore the sequence numbers in the log that it
        has copied. They count the producer's batches for another partition.
        """
        digest = blake2b(b"%d/%d" % (self.producer_id, partition), digest_size=8).digest()
        return self._replace(producer_id=int.from_bytes(digest) >> 1)


class NumberedBatch:
    """A producer's batch of `count` records, compared with those that the partition has stored.

    Raises:
        OutOfSequence, StaleProducer: its numbers are neither the next ones nor a stored batch's.
    """

    def __init__(self, staging: Staging, sequenced: Sequenced, count: int) -> None:
        producer_id, epoch, sequence, _, digest = sequenced
        self._staging = staging
        self._digest = digest
        self._following = epoch * _SEQUENCES + (sequence + count) % _SEQUENCES
        self._state_id = _PRODUCER_RESULT_ID.pack(producer_id)
        self._result_id = _BATCH_RESULT_ID.pack(producer_id, epoch, sequence, count)
        self._digest_id = _DIGEST_PREFIX + self._result_id
        self._reuse_id = self._digest_id + digest.to_bytes(8)
        self._reuses_numbers = False
        #: The result of the batch's first attempt, or None if this is no retry.
        self.earlier_result = self._find(sequenced)

    def store_results(self, result: int) -> list[Draft]:
        """Stage the stored results of a batch that is no retry."""
        store = self._staging.store_result
        if self._reuses_numbers:
            return [store(self._reuse_id, result)]
        return [
            store(self._result_id, result),
            store(self._state_id, self._following),
            store(self._digest_id, self._digest),
        ]

    def _find(self, sequenced: Sequenced) -> int | None:
        stored = self._staging.stored_result
        sequence = sequenced.sequence
        state = stored(self._state_id)
        expected = _next_sequence(sequenced, state)
        if sequence == expected and state is not None:
            return None
        # This result outlives those of the first batch with these numbers.
        if (result := stored(self._reuse_id)) is not None:
            return result
        if sequence == expected:
            return None
        # A stored result for a later sequence number dates from before the numbers wrapped around.
        is_earlier = (expected - sequence) % _SEQUENCES < _SEQUENCES // 2
        if not is_earlier or (result := stored(self._result_id)) is None:
            raise OutOfSequence(f"expected sequence number {expected}, but got {sequence}")
        self._reuses_numbers = stored(self._digest_id) not in {None, self._digest}
        return None if self._reuses_numbers else result


def _next_sequence(sequenced: Sequenced, state: int | None) -> int:
    """Return the number that follows a producer's stored state. Raises StaleProducer."""
    if state is None:
        return sequenced.sequence if sequenced.may_start else 0
    epoch, following = divmod(state, _SEQUENCES)
    if epoch > sequenced.epoch:
        raise StaleProducer(
            f"epoch {sequenced.epoch} of producer {sequenced.producer_id} has ended"
        )
    return following if epoch == sequenced.epoch else 0


class ProducedBatch(EventBatch):
    """A batch whose duplicates may differ in their headers, which hold the time of sending."""

    __slots__ = ()

    @override
    def same_content(self, i: int, other: EventBatch, j: int) -> bool:
        relative = (self.flags[i] | other.flags[j]) & RELATIVE or NOW in {self.due[i], other.due[j]}
        same_time = bool(relative) or self.due[i] == other.due[j]
        return same_time and (self.key(i), self.payload(i)) == (other.key(j), other.payload(j))


class Forwarded(NamedTuple):
    """The parts of a batch that does not all belong to the partition to which it was sent."""

    #: The rows that do.
    own: Sequence[int]
    #: The others, for the partition's outbox.
    entries: Sequence[KafkaEntry]

    @property
    def nbytes(self) -> int:
        """An upper bound on what the entries add to a record, besides their rows."""
        return sum(_ENTRY_BYTES + len(entry.verbs) for entry in self.entries)


class ProduceProposal(PublishProposal):
    """A request to publish and cancel events atomically, once, and in the producer's order.

    The placement's `offsets` are None exactly if every record became a new event.
    """

    def __init__(
        self,
        effects: Effects,
        sequenced: Sequenced | None,
        outcome: PublishOutcome,
        acks: Acks,
        forwarded: Forwarded | None = None,
    ) -> None:
        self._count = effects.batch.count
        self._forwarded = forwarded
        nbytes = len(effects.batch.blob)
        if forwarded is not None and forwarded.own:
            own = effects.select(forwarded.own)
            effects = Effects(own.verbs, ProducedBatch(own.batch.blob))
        super().__init__(effects.batch, outcome, acks)
        if forwarded is not None:
            self.nbytes = nbytes + forwarded.nbytes
        self._effects = effects
        self._sequenced = sequenced
        self._reads: Reads = {}

    @override
    def decide(self, staging: Staging) -> Draft | None:
        if self._sequenced is None:
            parts = self._stage(staging)
        else:
            parts = self._stage_once(staging, self._sequenced)
        return records.atomic(parts) if len(parts) > 1 else next(iter(parts), None)

    def _stage_once(self, staging: Staging, sequenced: Sequenced) -> list[Draft]:
        """Stage an idempotent producer's batch, or repeat its result if it is stored already."""
        count = self._count
        batch = NumberedBatch(staging, sequenced, count)
        if (first := batch.earlier_result) is not None:
            self._placement = Placement(first, () if first == _SCATTERED else None)
            return []
        first = staging.next_offset
        parts = self._stage(staging)
        result = first if staging.next_offset == first + count else _SCATTERED
        return [*parts, *batch.store_results(result)]

    def _stage(self, staging: Staging) -> list[Draft]:
        if self._forwarded is None:
            return self._stage_own(staging)
        queued = enqueue(staging, self._forwarded.entries)
        own = self._stage_own(staging) if self._forwarded.own else []
        staging.has_effects = True
        self._placement = Placement(staging.next_offset, ())
        return [*own, *queued]

    def _stage_own(self, staging: Staging) -> list[Draft]:
        if not any(self._effects.verbs):  # Only publishes.
            return self._stage_events(staging)
        plan = EffectPlan(staging, self._effects, self._reads)
        plan.check()
        self._placement = Placement(staging.next_offset, ())
        return plan.stage()
