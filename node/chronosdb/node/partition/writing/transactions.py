"""Proposals that commit a transaction, or apply effects relayed from another partition.

Each writes one record, because any prefix of a write group can survive a crash (guarantee I20).
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, override

from chronosdb.node.partition.stored import records, relay_records
from chronosdb.node.partition.stored.records import FailureNote, Run, SettleReason
from chronosdb.node.partition.stored.relay_records import (
    NO_SERIAL,
    Entry,
    KafkaEntry,
    Numbered,
    Serial,
    entries_of,
    leading,
)
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.effects import EffectPlan, Reads, enqueue
from chronosdb.node.partition.writing.failed_effects import dead_letters
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.partition.writing.offsets import stage_offset
from chronosdb.node.partition.writing.produce import ProducedBatch
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.sched import RunSet
from chronosdb.wal import Draft
from chronosdb.wire.effects import Effects
from chronosdb.wire.errors import ChronosError, InvalidArgument, LeaseLost
from chronosdb.wire.messages import LogName

#: The stored result of a transaction that had lost its lease. It also stops a delayed copy of the request.
_FENCED: Final = 0
#: Bytes of a record's headers, stored result and group name.
_OVERHEAD: Final = 512


@dataclass(frozen=True, slots=True)
class Inputs:
    """The deliveries that a transaction acknowledges."""

    group: str
    runs: Sequence[Run]
    #: Tells whether the consumer still holds all their leases.
    are_leased: Callable[[], bool]
    #: Ends the leases. Called before the next write group is prepared.
    settled: Callable[[], None]
    #: The jobs' results, or the fact that they are only about to start.
    notes: Sequence[FailureNote] = ()


@dataclass(frozen=True, slots=True)
class Transaction:
    """A transaction that is ready to be written."""

    request_id: bytes
    #: The effects by partition, or the reason to refuse them unless they are already committed.
    effects: Mapping[LogName, Effects] | ChronosError
    inputs: Inputs | None = None


class CommitResult(NamedTuple):
    """The time of a transaction's commit, and whether an earlier request made it."""

    committed_ms: int
    duplicate: bool


class _EffectsProposal[T]:
    """The base of proposals that apply effects to the partition `here`."""

    sheddable = True
    exclusive = False
    acks = Acks.QUORUM

    def __init__(
        self,
        here: LogName,
        record_bytes: int,
        outcome: Callable[[T | ChronosError], None],
        fired: FiredEvents,
    ) -> None:
        self._fired = fired
        self._here = here
        self._record_bytes = record_bytes
        self._outcome = outcome
        self._result: T | ChronosError

    def committed(self) -> None:
        self._outcome(self._result)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)

    def _plan(
        self, staging: Staging, effects: Effects, reads: Reads, origin: object
    ) -> tuple[EffectPlan, list[Entry]]:
        """Plan the effects, and return the plan with the dead letters of those that fail."""
        plan = EffectPlan(staging, effects, reads, fired=self._fired)
        if staging.limits.max_pending and plan.added_pending > 0:
            # One free place admits them all. Otherwise a large transaction might never fit.
            staging.limits.check_pending(staging.pending, 1)
        return plan, dead_letters(
            self._here,
            effects,
            plan.rejected,
            origin=origin,
            now_ms=staging.now_ms,
            record_bytes=self._record_bytes,
        )

    def _stage(
        self, staging: Staging, plan: EffectPlan | None, outgoing: Sequence[Entry], limit: int
    ) -> list[Draft]:
        """Stage local and outgoing effects. If this raises, nothing was staged."""
        parts = enqueue(staging, outgoing)
        nbytes = _OVERHEAD + sum(part.nbytes for part in parts) + (plan.nbytes if plan else 0)
        if nbytes > limit:
            raise InvalidArgument(
                f"a transaction of {nbytes} bytes exceeds the {limit} bytes that this node's"
                " segment_bytes allows: split the transaction, or raise segment_bytes"
            )
        staging.has_effects = True
        return [*(plan.stage() if plan else ()), *parts]


class CommitProposal(_EffectsProposal[CommitResult]):
    """A request to acknowledge deliveries, apply local effects and queue all other effects."""

    def __init__(
        self,
        here: LogName,
        record_bytes: int,
        transaction: Transaction,
        outcome: Callable[[CommitResult | ChronosError], None],
        window_ms: int,
        *,
        fired: FiredEvents,
    ) -> None:
        super().__init__(here, record_bytes, outcome, fired)
        #: The dedup window, for which stored results are kept.
        self._window_ms = window_ms
        self._transaction = transaction
        self._reads: Reads = {}
        # Without effects this is just an ack. A full disk must accept it, because acks let space be
        # freed.
        self.has_effects = bool(transaction.effects)
        self.sheddable = self.has_effects
        self._unsettled = transaction.inputs
        self.has_inputs = transaction.inputs is not None
        notes = transaction.inputs.notes if transaction.inputs else ()
        effects = {} if isinstance(transaction.effects, ChronosError) else transaction.effects
        self._local = effects.get(here)
        self._remote = [
            entry
            for target, some in effects.items()
            if target != here
            for entry in entries_of(target, some, record_bytes)
        ]
        self.nbytes = _OVERHEAD + sum(len(some.batch.blob) for some in effects.values())
        self.nbytes += sum(note.nbytes for note in notes)

    def decide(self, staging: Staging) -> Draft | None:
        request_id = self._transaction.request_id
        inputs = self._transaction.inputs
        if (stored := staging.stored_result(request_id)) is not None:
            self._fired.is_repeat = True
            self._result = (
                _lease_lost(self._window_ms)
                if stored == _FENCED
                else CommitResult(stored, duplicate=True)
            )
            return None
        if inputs is not None and not _may_acknowledge(staging, inputs):
            self._result = _lease_lost(self._window_ms)
            return staging.store_result(request_id, _FENCED)
        if isinstance(self._transaction.effects, ChronosError):
            raise self._transaction.effects
        plan = None
        outgoing = self._remote
        if self._local is not None:
            plan, letters = self._plan(staging, self._local, self._reads, request_id)
            outgoing = outgoing + letters
        with_ack = [] if inputs is None else _with_ack(staging, inputs)
        ack_bytes = 0 if inputs is None else 16 * len(inputs.runs)
        ack_bytes += sum(part.nbytes for part in with_ack)
        parts = self._stage(staging, plan, outgoing, self._record_bytes - ack_bytes)
        if inputs is not None:
            parts += [_acknowledge(staging, inputs), *with_ack]
        committed_ms = max(staging.now_ms, _FENCED + 1)
        self._result = CommitResult(committed_ms, duplicate=False)
        return records.atomic([*parts, staging.store_result(request_id, committed_ms)])

    def settle_inputs(self) -> None:
        """End the inputs' leases once the record is committed. The response may come later."""
        inputs, self._unsettled = self._unsettled, None
        result = self._result
        if inputs is not None and isinstance(result, CommitResult) and not result.duplicate:
            inputs.settled()

    @override
    def committed(self) -> None:
        self.settle_inputs()
        super().committed()


class ReceiveProposal(_EffectsProposal[Serial]):
    """A request to apply another partition's outbox entries, skipping those applied before.

    The result is the serial of the last entry applied. The source sends the rest again.
    """

    def __init__(
        self,
        here: LogName,
        record_bytes: int,
        source: bytes,
        entries: Sequence[Numbered],
        outcome: Callable[[Serial | ChronosError], None],
        *,
        fired: FiredEvents,
    ) -> None:
        super().__init__(here, record_bytes, outcome, fired)
        self._source = source
        self._entries = entries
        #: The disk reads so far. They are kept per last applied serial, because that decides which
        #: entries are new, and so the index of each effect.
        self._reads: dict[Serial, Reads] = {}
        self.nbytes = _OVERHEAD + sum(len(entry.batch) for _, entry in entries)

    def decide(self, staging: Staging) -> Draft | None:
        source = self._source
        last = staging.received.get(source) or staging.state.outbox.received.get(source, NO_SERIAL)
        new = leading((one for one in self._entries if one[0] > last), self._record_bytes)
        self._fired.is_repeat = any(serial <= last for serial, _ in self._entries)
        if not new:
            self._result = last
            return None
        if staging.limits.max_pending:
            new = new[: max(1, staging.limits.max_pending - staging.pending)]
        kafka = [entry for _, entry in new if isinstance(entry, KafkaEntry)]
        plan = None
        letters = list[Entry]()
        if some := [entry.effects for _, entry in new if entry.verbs]:
            effects = Effects.joined(some)
            if kafka:
                effects = Effects(effects.verbs, ProducedBatch(effects.batch.blob))
            reads = self._reads.setdefault(last, {})
            plan, letters = self._plan(staging, effects, reads, (source, last))
        # An effect of the maximum size grows when it becomes a dead letter.
        parts = self._stage(staging, plan, letters, self._record_bytes + self._record_bytes // 4)
        parts += filter(None, [stage_offset(staging, one.offset) for one in kafka if one.offset])
        self._result = staging.received[source] = serial = new[-1][0]
        mark = relay_records.received({source: serial}, staging.now_ms, staging.epoch)
        return records.atomic([*parts, mark])


def _may_acknowledge(staging: Staging, inputs: Inputs) -> bool:
    """Tell whether the inputs are leased, and untouched by the rest of this write group."""
    taken = staging.acknowledged.get(inputs.group)
    if taken is not None and any(taken.overlaps(*run) for run in inputs.runs):
        return False
    return inputs.group not in staging.groups and inputs.are_leased()


def _acknowledge(staging: Staging, inputs: Inputs) -> Draft:
    """Stage the ack of a transaction's inputs, and return its SETTLE record."""
    taken = staging.acknowledged.setdefault(inputs.group, RunSet())
    for run in inputs.runs:
        taken.add(*run)
    return records.settle(
        inputs.group, SettleReason.ACKED, inputs.runs, staging.now_ms, staging.epoch
    )


def _with_ack(staging: Staging, inputs: Inputs) -> list[Draft]:
    """Return the inputs' notes, and the record that acks those which a split has moved away."""
    when = staging.now_ms, staging.epoch
    parts = [records.failure(note, *when) for note in inputs.notes]
    loans = staging.state.groups[inputs.group].loans
    if loans is not None and (ends := loans.acks(inputs.runs)):
        parts.append(records.loans(records.LoanChange(inputs.group, ends), *when))
    return parts


def _lease_lost(window_ms: int) -> LeaseLost:
    return LeaseLost(
        "the transaction was not committed, because this consumer no longer holds the event's lease;"
        " the event is delivered again unless it has been settled or stopped",
        details={"dedup_window_ms": window_ms},
    )
