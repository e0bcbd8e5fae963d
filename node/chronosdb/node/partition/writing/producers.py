"""The decisions of a Kafka transaction coordinator. Each returns the record to write, if any."""

from collections.abc import Sequence
from enum import StrEnum, auto
from itertools import islice
from typing import Final

from msgspec.structs import replace

from chronosdb.node.partition.stored import producer_records, records
from chronosdb.node.partition.stored.producer_records import Identity, Producer, Status
from chronosdb.node.partition.stored.relay_records import KafkaEntry
from chronosdb.node.partition.views.outbox import size_in_memory
from chronosdb.node.partition.writing import produce
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire.errors import Conflict, InvalidArgument, Overloaded

#: The memory limits of one transaction, and of all that are open or being relayed.
TRANSACTION_BYTES_MAX: Final = 64 * 1024 * 1024
TOTAL_BYTES_MAX: Final = 256 * 1024 * 1024
#: When a transactional id is added, the ids that were unused for `ID_EXPIRY_MS` are forgotten, and
#: so are the oldest beyond `IDS_MAX`.
ID_EXPIRY_MS: Final = 7 * 24 * 3600 * 1000
IDS_MAX: Final = 100_000
OPEN_MAX: Final = 10_000
_EXPIRED_AT_ONCE: Final = 8
_EPOCH_MAX: Final = 2**15 - 2


class Refusal(StrEnum):
    """The reasons to refuse a transactional request, named after Kafka's error codes."""

    CONCURRENT_TRANSACTIONS = auto()
    INVALID_PRODUCER_ID_MAPPING = auto()
    INVALID_TXN_STATE = auto()
    OUT_OF_ORDER_SEQUENCE_NUMBER = auto()
    PRODUCER_FENCED = auto()

    def error(self, message: str) -> Conflict:
        """Build the error. The reason is in its details, which survive forwarding."""
        return Conflict(message, details={"refusal": self.value})


def current(staging: Staging, key: bytes) -> Producer | None:
    """Return the state of a transactional id, including staged changes."""
    return (staging.producers or {}).get(key, staging.state.producers.states.get(key))


def initialize(
    staging: Staging, key: bytes, claimed: Identity | None, timeout_ms: int, spare_id: int
) -> Draft | None:
    """Give a producer a new epoch. That aborts the open transaction, and fences its producer."""
    old = current(staging, key)
    if old is not None and claimed is not None:
        if claimed == old.previous:
            return None
        if claimed != old.identity:
            raise _fenced(old, claimed)
    identity = Identity(spare_id, 0) if old is None else _successor(old.identity, spare_id)
    new = Producer(identity, claimed, timeout_ms, Status.NONE, staging.now_ms)
    return _stage(staging, {**dict.fromkeys(() if old else _expired(staging)), key: new})


def begin(staging: Staging, key: bytes, identity: Identity) -> Draft | None:
    """Open a transaction, unless the producer has an open one."""
    producer = _checked(staging, key, identity)
    if producer.status is Status.OPEN:
        return None
    if len(staging.state.producers.open) >= OPEN_MAX:
        raise Overloaded(f"{OPEN_MAX} Kafka transactions are open; try again when some have ended")
    return _stage(staging, {key: replace(producer, status=Status.OPEN, since_ms=staging.now_ms)})


def add_to_transaction(
    staging: Staging,
    key: bytes,
    identity: Identity,
    entries: Sequence[KafkaEntry],
    batch: tuple[produce.Sequenced, int] | None,
) -> Draft | None:
    """Add entries to the open transaction. `batch` numbers and counts their records, if any."""
    if _checked(staging, key, identity).status is not Status.OPEN:
        raise Refusal.INVALID_TXN_STATE.error("the producer has no open transaction")
    try:
        numbered = None if batch is None else produce.NumberedBatch(staging, *batch)
    except Conflict as error:
        raise Refusal.OUT_OF_ORDER_SEQUENCE_NUMBER.error(error.message) from None
    last_abort = _last_abort(staging, identity)
    if numbered is not None and numbered.earlier_result is not None:
        # KafkaJS may repeat a batch that an abort has dropped. Storing it would be wrong too, because
        # it cannot be told from a delayed request of the aborted transaction.
        if numbered.earlier_result < last_abort:
            raise Refusal.OUT_OF_ORDER_SEQUENCE_NUMBER.error(
                "the batch repeats one from before an abort: create a new producer"
            )
        return None
    _check_capacity(staging, key, entries)
    staging.has_effects = True
    draft = producer_records.hold_record(key, entries, staging.now_ms, staging.epoch)
    if numbered is None:
        return draft
    return records.atomic([draft, *numbered.store_results(last_abort)])


def end(staging: Staging, key: bytes, identity: Identity, *, commit: bool) -> Draft | None:
    """Commit or abort the open transaction. Repeating the last decision changes nothing."""
    producer = _checked(staging, key, identity)
    status = Status.COMMITTED if commit else Status.ABORTED
    if producer.status is status:
        return None
    if producer.status is not Status.OPEN:
        raise Refusal.INVALID_TXN_STATE.error("the producer has no open transaction")
    draft = _stage(staging, {key: replace(producer, status=status, since_ms=staging.now_ms)})
    if commit:
        return draft
    abort = max(staging.now_ms, _last_abort(staging, identity) + 1)
    return records.atomic([draft, staging.store_result(_abort_result_id(identity), abort)])


def is_overdue(producer: Producer, now_ms: int) -> bool:
    """Tell whether a producer's transaction has been open for longer than its timeout."""
    return producer.status is Status.OPEN and now_ms - producer.since_ms > producer.timeout_ms


def time_out(staging: Staging, key: bytes, spare_id: int) -> Draft | None:
    """Abort an overdue transaction, and fence its producer so that it cannot commit the rest."""
    old = current(staging, key)
    if old is None or not is_overdue(old, staging.now_ms):
        return None
    identity = _successor(old.identity, spare_id)
    new = Producer(identity, old.identity, old.timeout_ms, Status.NONE, staging.now_ms)
    return _stage(staging, {key: new})


def _abort_result_id(identity: Identity) -> bytes:
    return b"last abort " + identity.producer_id.to_bytes(8)


def _last_abort(staging: Staging, identity: Identity) -> int:
    """Return a number that each abort of a producer raises, or 0 if the dedup window has none."""
    return staging.stored_result(_abort_result_id(identity)) or 0


def _checked(staging: Staging, key: bytes, identity: Identity) -> Producer:
    """Return the state of a transactional id. Raise Conflict unless `identity` is current."""
    producer = current(staging, key)
    if producer is not None and producer.identity == identity:
        return producer
    if producer is None or producer.identity.producer_id != identity.producer_id:
        raise Refusal.INVALID_PRODUCER_ID_MAPPING.error(
            "the transactional id has expired, or has another producer id: create a new producer"
        )
    raise _fenced(producer, identity)


def _fenced(producer: Producer, identity: Identity) -> Conflict:
    return Refusal.PRODUCER_FENCED.error(
        f"the transaction was aborted; it may have exceeded its {producer.timeout_ms} ms"
        if identity == producer.previous
        else "a newer producer has the same transactional id"
    )


def _successor(identity: Identity, spare_id: int) -> Identity:
    """Return the next epoch of an identity, or `spare_id` at epoch 0 if the epochs run out."""
    producer_id, epoch = identity
    return Identity(producer_id, epoch + 1) if epoch < _EPOCH_MAX else Identity(spare_id, 0)


def _expired(staging: Staging) -> list[bytes]:
    """Return some ids to forget, so that a new one has room."""
    states = staging.state.producers.states
    now_ms = min(staging.now_ms, staging.state.retention_ms)
    idle = (
        (key, producer)
        for key, producer in states.items()
        if producer.status is not Status.OPEN and key not in (staging.producers or ())
    )
    return [
        key
        for n, (key, producer) in enumerate(islice(idle, _EXPIRED_AT_ONCE))
        if len(states) - n >= IDS_MAX or now_ms - producer.since_ms > ID_EXPIRY_MS
    ]


def _check_capacity(staging: Staging, key: bytes, entries: Sequence[KafkaEntry]) -> None:
    """Check the limits on memory. One write group may exceed them."""
    producers = staging.state.producers
    outbox = staging.state.outbox
    nbytes = sum(map(size_in_memory, entries))
    held = producers.held.get(key)
    if nbytes + (held.nbytes if held else 0) > TRANSACTION_BYTES_MAX:
        raise InvalidArgument(
            f"the transaction would exceed {TRANSACTION_BYTES_MAX} bytes: commit more often"
        )
    if nbytes + producers.nbytes + outbox.nbytes > TOTAL_BYTES_MAX:
        raise Overloaded(f"unfinished Kafka transactions hold {TOTAL_BYTES_MAX} bytes; try again")
    for entry in entries:
        outbox.check_capacity(entry.target)


def _stage(staging: Staging, changed: dict[bytes, Producer | None]) -> Draft:
    """Stage changed producers, and return their PRODUCERS record. None forgets a producer."""
    if staging.producers is None:
        staging.producers = {}
    staging.producers.update(changed)
    staging.has_effects = True
    return producer_records.producers(changed, staging.now_ms, staging.epoch)
