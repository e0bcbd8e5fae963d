"""Turns a sequence of effects on one partition into the parts of a single ATOMIC record."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

import numpy as np

from chronosdb.node.partition.stored import records, relay_records
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.erased import flagged
from chronosdb.node.partition.stored.reader import Stored
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing import cancel_receipts, deadlines
from chronosdb.node.partition.writing.changes import check_reschedule
from chronosdb.node.partition.writing.staging import Existing, Staging
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import NOW
from chronosdb.wire.effects import CHANGES, Effects, Verb
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, ids_taken
from chronosdb.wire.event import check_expiry
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.routing import is_named_by

#: Bytes of fixed columns per event (see `chronosdb.wire.batch`).
_ROW_BYTES: Final = 20
#: The most bytes of the receipt that one event can have.
RECEIPT_BYTES: Final = 40


#: Results of disk reads, by the effect's index and the existing event's offset. A proposal keeps
#: them from one `decide` call to the next.
Reads: TypeAlias = dict[tuple[int, int], Existing]


def enqueue(staging: Staging, entries: Sequence[relay_records.Entry]) -> list[Draft]:
    """Build the record, if any, that queues effects for other partitions. Raises Overloaded."""
    for entry in entries:
        staging.state.outbox.check_capacity(entry.target)
    return [relay_records.enqueue(entries, staging.now_ms, staging.epoch)] if entries else []


class EffectPlan:
    """The combined result of applying effects in order. Nothing changes until `stage` is called."""

    def __init__(
        self, staging: Staging, effects: Effects, reads: Reads, max_wait_ms: int = 0
    ) -> None:
        """Evaluate the effects. `max_wait_ms` is that of the replacements which have none.

        Raises:
            ReadNeeded: existing events must first be read.
        """
        effects, self._waits_ms = effects.unpacked()
        self._max_wait_ms = max_wait_ms
        self._staging = staging
        self._verbs, self._batch = effects
        self._reads = reads
        self._ids = self._batch.ids()
        self._due_ms = [staging.now_ms if due == NOW else due for due in self._batch.due]
        self._first_offset = staging.next_offset
        #: The indices of the effects that add an event, in offset order.
        self._new: list[int] = []
        self._new_ids: dict[bytes, int] = {}
        self._cancelled: set[int] = set()
        self._cancelled_again: set[int] = set()
        self._moved: dict[int, int] = {}
        #: The deadlines of the new events, by offset.
        self._deadlines: dict[int, int] = {}
        #: The offset of the pending event that each KEEP has found, by index.
        self.kept: dict[int, int] = {}
        #: The effects that cannot be applied, by index. The plan leaves them out.
        self.rejected: dict[int, ChronosError] = {}
        known = staging.find(self._ids) or [None] * len(self._ids)
        self._read_existing(known)
        # An erasure blanks the effects that still wait for this partition.
        erased = set(flagged(self._batch)) if self._batch.has_targeted else ()
        for i, offset in enumerate(known):
            if i in erased:
                continue
            try:
                self._apply(i, self._new_ids.get(self._ids[i], offset))
            except (Conflict, InvalidArgument) as error:
                self.rejected[i] = error

    @property
    def added_pending(self) -> int:
        """The change in the number of pending events."""
        now_ms = self._staging.now_ms
        return sum(self._due_ms[i] > now_ms for i in self._new) - len(self._cancelled)

    @property
    def nbytes(self) -> int:
        """The size of the bodies that `stage` returns, without the receipts of repeated cancels."""
        ends, batch = self._batch.body_ends, self._batch
        events = sum(_ROW_BYTES + batch.id_len[i] + ends[i + 1] - ends[i] for i in self._new)
        events += RECEIPT_BYTES * len(self._deadlines)
        return events + 16 * len(self._moved) + 8 * len(self._cancelled)

    def check(self) -> None:
        """Raise a ChronosError if an effect is rejected, or too many events would be pending."""
        if self.rejected:
            raise next(iter(self.rejected.values()))
        staging = self._staging
        if staging.limits.max_pending and (added := self.added_pending) > 0:
            staging.limits.check_pending(staging.pending, added)

    def stage(self) -> list[Draft]:
        """Stage the changes, and return their records in the order in which they apply."""
        staging = self._staging
        now_ms, epoch = staging.now_ms, staging.epoch
        parts = []
        if self._new:
            batch = self._batch.with_due(np.array(self._due_ms, np.int64).tobytes())
            if len(self._new) < batch.count:
                batch = batch.select(self._new)
            staging.add(Stored(batch, self._first_offset, now_ms), self._new_ids, limited=False)
            parts.append(records.publish(batch, now_ms, epoch))
            for offset, deadline_ms in self._deadlines.items():
                parts.append(deadlines.note(staging, offset, deadline_ms))
        if self._moved:
            for offset, due_ms in self._moved.items():
                staging.move(offset, due_ms)
            offsets, times = np.array(list(self._moved.items()), np.int64).T
            parts.append(records.move(Due(times, offsets), now_ms, epoch))
        if cancelled := sorted(self._cancelled):
            staging.cancel(cancelled)
            parts.append(records.cancel(np.array(cancelled, np.int64), now_ms, epoch))
        return [*parts, *cancel_receipts.note_repeats(staging, sorted(self._cancelled_again))]

    def _apply(self, i: int, offset: int | None) -> None:
        """Add effect `i` to the plan. `offset` is that of the newest event with its id."""
        verb, due_ms, staging = self._verbs[i], self._due_ms[i], self._staging
        if verb == Verb.PUBLISH and offset is not None:
            duplicate = staging.is_duplicate(offset, self._existing(i, offset))
            if duplicate is None:
                raise ids_taken([self._ids[i].decode(errors="replace")])
            if duplicate:
                return
        is_pending = offset is not None and self._is_pending(offset)
        if offset is not None and is_pending and not self._may_change(i, offset):
            return
        if offset is not None and is_pending and verb == Verb.KEEP:
            self.kept[i] = offset
            return
        if verb not in CHANGES:
            self._add_event(i, offset if is_pending else None)
        if offset is None or not is_pending:
            self._note_repeat(i, offset)
            return
        if verb == Verb.RESCHEDULE:
            staging.limits.check_due(due_ms, staging.now_ms)
            check_reschedule(self._existing(i, offset).expires_ms, due_ms)
            self._moved[offset] = due_ms
        else:
            self._cancelled.add(offset)

    def _add_event(self, i: int, replaced: int | None) -> None:
        """Add the event of effect `i`, in the place of the pending one at offset `replaced`."""
        now_ms = self._staging.now_ms
        self._staging.limits.check_due(self._due_ms[i], now_ms)
        if (expires_ms := self._batch.expires(i)) is not None:
            check_expiry(expires_ms, self._due_ms[i])
        offset = self._new_ids[self._ids[i]] = self._first_offset + len(self._new)
        self._new.append(i)
        deadline_ms = None if replaced is None else self._deadline(replaced)
        if wait_ms := self._waits_ms.get(i, self._max_wait_ms):
            deadline_ms = min(now_ms + wait_ms, deadline_ms or MAX_TIME_MS)
        if deadline_ms is not None:
            self._deadlines[offset] = deadline_ms
            self._due_ms[i] = min(self._due_ms[i], deadline_ms)

    def _deadline(self, offset: int) -> int | None:
        """Return a pending event's deadline, unless it was rescheduled and has outlived that."""
        staging = self._staging
        if offset >= self._first_offset:
            return self._deadlines.get(offset)
        deadline_ms = deadlines.find(staging, offset)
        if deadline_ms is None or deadline_ms > staging.now_ms:
            return deadline_ms
        return deadline_ms if staging.moved_to(offset) is None else None

    def _is_repeat(self, i: int, offset: int) -> bool:
        """Tell whether effect `i` cancels an event that was cancelled before."""
        if self._verbs[i] != Verb.CANCEL or offset >= self._first_offset:
            return False
        return self._staging.event_state(offset) is EventState.CANCELLED

    def _note_repeat(self, i: int, offset: int | None) -> None:
        if offset is None or not (self._is_repeat(i, offset) and self._may_change(i, offset)):
            return
        if cancel_receipts.is_new_repeat(self._staging, offset):
            self._cancelled_again.add(offset)

    def _may_change(self, i: int, offset: int) -> bool:
        """Tell whether effect `i` has the key of a pending event. Raises Conflict for a publish.

        Another key's event could not stay beside a replacement, nor stand for an event that is dropped.
        """
        if (key := self._batch.key(i)) is None:
            return True
        stored_key = self._existing(i, offset).key
        if self._verbs[i] in CHANGES:
            return is_named_by(stored_key, key)
        if stored_key not in {None, key}:
            name = self._ids[i].decode(errors="replace")
            verb = Verb(self._verbs[i]).name.lower()
            raise Conflict(
                f"cannot {verb} event {name!r}, because it is pending under another key: give each"
                " key's event an id of its own",
                details=ids_taken([name]).details,
            )
        return True

    def _is_pending(self, offset: int) -> bool:
        if offset in self._cancelled:
            return False
        if offset >= self._first_offset:
            return self._due_ms[self._new[offset - self._first_offset]] > self._staging.now_ms
        return self._staging.event_state(offset) is EventState.PENDING

    def _existing(self, i: int, offset: int) -> Existing:
        if offset >= self._first_offset:
            return self._compare(i, self._batch, self._new[offset - self._first_offset])
        if (stored := self._staging.in_memory(offset)) is not None:
            return self._compare(i, stored.batch, offset - stored.start)
        return self._reads[i, offset]

    def _compare(self, i: int, batch: EventBatch, row: int) -> Existing:
        return Existing.of(self._batch, i, batch, row)

    def _needs_content(self, i: int, offset: int) -> bool:
        """Tell whether a change depends on the key or the expiry of the event that has its id."""
        is_checked = self._verbs[i] == Verb.RESCHEDULE or self._batch.key_len[i] > 0
        return is_checked and (self._is_pending(offset) or self._is_repeat(i, offset))

    def _read_existing(self, known: list[int | None]) -> None:
        """Raise one ReadNeeded for all the existing events that are needed and not in memory."""
        cold = [
            (i, offset)
            for i, offset in enumerate(known)
            if offset is not None
            and (self._verbs[i] == Verb.PUBLISH or self._needs_content(i, offset))
            and (i, offset) not in self._reads
            and self._staging.in_memory(offset) is None
        ]

        def compare(i: int, offset: int, stored: EventBatch, row: int) -> None:
            self._reads[i, offset] = self._compare(i, stored, row)

        self._staging.read_first(cold, compare)
