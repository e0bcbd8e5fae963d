"""Publishes the events of a quarantined log again, and repeats its cancels, reschedules and reruns.

Events keep their ids, so retrying after an interruption is safe: events already stored are
deduplicated. Consumers' acks are not repeated, so an event that had been delivered is delivered
again.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from chronosdb.client import Client
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.log_time import LogTime
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.stored.targeted import NOBODY, as_published
from chronosdb.node.partition.views.outbox import EffectOutbox
from chronosdb.node.partition.views.producers import Producers
from chronosdb.wal import CorruptRecord, Gap, Log, MemoryKV, OutOfRange, Record
from chronosdb.wire import Event, EventBatch
from chronosdb.wire.batch import ERASED, TARGETED
from chronosdb.wire.errors import Conflict, InvalidArgument, NotFound
from chronosdb.wire.letters import SUFFIX, FailureInfo, with_failure_info
from chronosdb.wire.meta import decode_meta

_BATCH_EVENTS: Final = 1000
_BATCH_BYTES: Final = 4 * 1024 * 1024
_REASONS_MAX: Final = 10


@dataclass(slots=True)
class Report:
    """The outcome of republishing one log."""

    published: int = 0
    duplicates: int = 0
    #: Cancels and reschedules that took effect on events the cluster still had.
    changed: int = 0
    rejected: int = 0
    #: The reasons for the first few rejections.
    reasons: list[str] = field(default_factory=list)

    def reject(self, what: str, why: object) -> None:
        """Count an event, cancel or reschedule that could not be republished, and note why."""
        self.rejected += 1
        if len(self.reasons) < _REASONS_MAX:
            self.reasons.append(f"{what}: {why}")


class Republisher:
    """Sends a quarantined log's publishes, cancels and reschedules to the cluster again."""

    def __init__(self, client: Client, topic: str, log: Log, from_lsn: int) -> None:
        self._client = client
        self._topic = topic
        self._log = log
        self._start = log.point(max(from_lsn, log.start_lsn))
        #: Events below this offset are in the cluster. If retention deleted the fork, any may not be.
        self._first_lost = self._start.offset if from_lsn >= log.start_lsn else 0
        #: The last due time of each changed event, by offset; None: cancelled.
        self._changes: dict[int, int | None] = {}
        #: The last offset of each id that may have been replaced. Its earlier events are obsolete.
        self._newest: dict[bytes, int] = {}
        #: The ids of the restored dead letters, which must be retried again.
        self._letters: list[str] = []
        #: By offset: the groups that ran an event again, each with its last attempt before that.
        self._reruns: dict[int, dict[str, int]] = {}
        self._report = Report()
        #: The damaged ranges that `run` has skipped.
        self.gaps: set[Gap] = set()

    async def run(self, advance: Callable[[int], None]) -> Report:
        """Republish the log's events, reporting bytes processed to the `advance` callback.

        Raises:
            ChronosError: the cluster is unavailable, or the topic does not exist.
        """
        self._read_changes()
        self._read_transactions()
        times = LogTime.of_log(self._log)
        unmatched = set(self._changes)
        # A change names an offset; the id of an older event is further back in the log.
        reaches_back = any(offset < self._start.offset for offset in (*unmatched, *self._reruns))
        from_lsn = self._log.start_lsn if reaches_back else self._start.lsn
        advance(from_lsn - self._log.start_lsn)
        events: list[Event] = []
        nbytes = 0
        for record in self._records(from_lsn):
            for offset, batch, index, logged_due_ms in _events_in(record):
                due_ms = self._changes.get(offset, logged_due_ms)
                if self._newest.get(batch.message_id(index), offset) > offset:
                    unmatched.discard(offset)
                    continue
                if offset in unmatched:
                    unmatched.remove(offset)
                    await self._change(batch, index, due_ms)
                await self._restore_reruns(offset, batch, index)
                if offset >= self._first_lost and (event := _event(batch, index, due_ms)):
                    if batch.flags[index] & TARGETED:
                        await self._restore_letter(event)
                    elif batch.message_id(index) in self._newest:
                        await self._publish(events)
                        await self._replace(event, times.to_clock(record.ts_ms))
                        events = []
                    else:
                        events.append(event)
            nbytes += record.nbytes
            if len(events) >= _BATCH_EVENTS or nbytes >= _BATCH_BYTES:
                await self._publish(events)
                advance(nbytes)
                events = []
                nbytes = 0
        await self._publish(events)
        advance(nbytes)
        await self._client.dlq.retry(self._topic, ids=self._letters)
        for offset in sorted(unmatched):
            self._report.reject(f"offset {offset}", "cancelled or rescheduled, but not in this log")
        return self._report

    def _records(self, lsn: int) -> Iterator[Record]:
        for item in self._log.walk(lsn):
            if isinstance(item, Gap):
                self.gaps.add(item)
            else:
                yield item

    def _read_transactions(self) -> None:
        """Find the ids that may have been replaced, and reject effects that were not relayed."""
        outbox = EffectOutbox(MemoryKV())
        producers = Producers(MemoryKV(), self._log, outbox)
        for record in self._records(self._start.lsn):
            if _may_replace(record):
                self._newest.update((b.message_id(i), at) for at, b, i, _ in _events_in(record))
            for part in records.parts(record):
                if part.kind in {Kind.ENQUEUE, Kind.RELAYED}:
                    outbox.apply(part)
                elif part.kind in {Kind.HOLD, Kind.PRODUCERS}:
                    producers.apply(part, record.lsn)
        for target, queue in outbox.queues.items():
            reason = f"a transaction's effect that may not have reached topic {target.topic}"
            for _, entry in queue:
                for message_id in entry.effects.batch.ids() if entry.verbs else ():
                    self._report.reject(message_id.decode(errors="replace"), reason)

    def _read_changes(self) -> None:
        for record in records.flatten(self._records(self._start.lsn)):
            if record.kind == Kind.CANCEL:
                self._changes.update(dict.fromkeys(records.read_cancel(record).tolist()))
            elif record.kind == Kind.MOVE:
                due = records.read_due(record)
                self._changes.update(zip(due.offsets.tolist(), due.due_ms.tolist(), strict=True))
            elif record.kind == Kind.RERUN:
                self._read_reruns(records.read_retries(record))

    def _read_reruns(self, reruns: records.Retries) -> None:
        for row in reruns.rows:
            try:
                fire = self._log.at_position(row.position)
            except (CorruptRecord, OutOfRange) as error:
                self._report.reject(f"the rerun of position {row.position}", error)
                continue
            offset = records.read_due(fire).offsets.item(row.position - fire.position)
            if offset < self._first_lost:  # Otherwise every group gets the event again.
                self._reruns.setdefault(offset, {})[reruns.group] = row.attempt - 1

    async def _restore_reruns(self, offset: int, batch: EventBatch, index: int) -> None:
        """Publish a dead letter for each group that has run an event again."""
        for group, attempts in self._reruns.pop(offset, {}).items():
            target, row = as_published(batch, index)
            place = self._topic, -1, -1, row.message_id.decode(), row.due_ms
            failure = FailureInfo("its rerun was lost with a log", group, attempts, *place)
            origin = repr((failure, offset, self._start.lsn)).encode()
            name = "rerun-" + hashlib.blake2b(origin, digest_size=16).hexdigest()
            meta = decode_meta(with_failure_info(row.meta, failure))
            if target != NOBODY:
                letter = Event(payload=row.payload, message_id=name, key=row.key or None, meta=meta)
                await self._restore_letter(letter)

    async def _change(self, batch: EventBatch, index: int, due_ms: int | None) -> None:
        message_id = batch.message_id(index).decode()
        key = batch.key(index)
        try:
            if due_ms is None:
                result = await self._client.cancel(self._topic, message_id, key=key)
            else:
                result = await self._client.reschedule(self._topic, message_id, at=due_ms, key=key)
        except InvalidArgument as error:
            self._report.reject(message_id, error)
        else:
            if result.outcome in {"cancelled", "rescheduled"}:
                self._report.changed += 1

    async def _restore_letter(self, copy: Event) -> None:
        """Turn a retried dead letter back into a letter. In its topic it would reach all groups."""
        try:
            [result] = await self._client.publish_many(self._topic + SUFFIX, [copy], acks="quorum")
        except (Conflict, InvalidArgument, NotFound) as error:
            self._report.reject(str(copy.message_id), error)
        else:
            self._letters.append(str(copy.message_id))
            self._report.duplicates += result.duplicate
            if not result.duplicate:
                self._report.published += 1

    async def _replace(self, event: Event, published_ms: int) -> None:
        """Publish an event that may be a replacement, unless the cluster has a newer version."""
        current = await self._client.get(self._topic, str(event.message_id), key=event.key)
        await self._publish([event], replace=bool(current and current.published_ts < published_ms))

    async def _publish(self, events: Sequence[Event], *, replace: bool = False) -> None:
        """Publish events, splitting a rejected batch in half until the bad events are isolated."""
        try:
            results = await self._client.publish_many(
                self._topic, events, acks="quorum", replace=replace
            )
        except (Conflict, InvalidArgument) as error:
            if len(events) == 1:
                self._report.reject(str(events[0].message_id), error)
            else:
                await self._publish(events[: len(events) // 2])
                await self._publish(events[len(events) // 2 :])
        else:
            duplicates = sum(result.duplicate for result in results)
            self._report.duplicates += duplicates
            self._report.published += len(results) - duplicates


def _may_replace(record: Record) -> bool:
    """Tell whether a record is a replacement or transaction. Kafka batches have 0 or 2 stored results."""
    kinds = [part.kind for part in records.parts(record)]
    return kinds.count(Kind.RESULT) == 1 or Kind.RECEIVED in kinds


def _events_in(record: Record) -> Iterator[tuple[int, EventBatch, int, int]]:
    """Yield the offset, batch, index in the batch and due time of each event in a record."""
    if record.offsets:
        batch = records.read_batch(record)
        for index in range(batch.count):
            yield record.offset + index, batch, index, batch.due[index]
    elif record.kind == Kind.CARRY:
        carried = Carry(record)
        for index, offset in enumerate(carried.offsets.tolist()):
            yield offset, carried.batch, index, int(carried.due_ms[index])


def _event(batch: EventBatch, index: int, due_ms: int | None) -> Event | None:
    """Rebuild an event for publishing; return None if it is cancelled, erased or expires before due."""
    if batch.flags[index] & ERASED == ERASED:
        return None
    expires_ms = batch.expires(index)
    if due_ms is None or (expires_ms is not None and expires_ms <= due_ms):
        return None
    return Event(
        payload=batch.payload(index),
        schedule_ts=due_ms,
        message_id=batch.message_id(index).decode(),
        key=batch.key(index),
        meta=decode_meta(batch.meta(index)),
        # The publisher may have stored it again meanwhile, with another time: that is no conflict.
        relative=True,
        expires_ts=expires_ms,
    )
