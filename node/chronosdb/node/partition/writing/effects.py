"""Turns a sequence of effects on one partition into the parts of a single ATOMIC record.

An *effect* is one change to an event: a publish, replace, keep, reschedule or cancel. Each is stored
as a `Verb` and one row of an event batch. Later effects see the results of earlier ones. The events
that this same plan adds have the offsets from `_first_offset` on.

A request can be stored well after it was *called*, for example after retries. An event that has
fired meanwhile, but was pending at the call, may then still count as pending; see `FiredEvents`.
"""

from collections.abc import Iterable, Sequence
from typing import Final, TypeAlias

import numpy as np

from chronosdb.common.reuse import LATE_CALL_MS
from chronosdb.node.partition.stored import records, relay_records
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.erased import flagged
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import Stored
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing import cancel_results, deadlines, links
from chronosdb.node.partition.writing.changes import check_reschedule
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.partition.writing.staging import Existing, Staging
from chronosdb.wal import Draft
from chronosdb.wire.batch import NOW
from chronosdb.wire.effects import CHANGES, UNTIL_STARTED, Effects, Terms, Verb
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, ids_taken
from chronosdb.wire.event import check_expiry
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.routing import is_named_by

#: Bytes of fixed columns per event (see `chronosdb.wire.batch`).
_ROW_BYTES: Final = 20
#: The most bytes of the stored result that one event can have.
RESULT_BYTES: Final = 40
_NO_TERMS: Final = Terms()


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
        self,
        staging: Staging,
        effects: Effects,
        reads: Reads,
        terms: Terms = _NO_TERMS,
        fired: FiredEvents | None = None,
    ) -> None:
        """Evaluate the effects. `terms` are those of the effects that have none of their own.

        Raises:
            ReadNeeded: existing events must first be read.
        """
        effects, self._terms = effects.unpacked()
        self._default_terms = terms
        self._fired = fired or FiredEvents()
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
        #: The links of the new events, by offset.
        self._links: dict[int, int] = {}
        #: These become the fields of `FiredEvents` with the same names. `_superseding` maps each id
        #: and key to the offset of its last replacement.
        self._overtaken: set[int] = set()
        self._superseding: dict[tuple[bytes, bytes | None], int] = {}
        #: The offset of the event that each KEEP, or each job's PUBLISH, has found, by index.
        self.kept: dict[int, int] = {}
        #: The offset of the job that each send has stored or found, by its token.
        self._sent: dict[bytes, int] = {}
        #: The effects that cannot be applied, by index. The plan leaves them out.
        self.rejected: dict[int, ChronosError] = {}
        known = self._newest()
        earlier = [(i, offset) for i, offset in enumerate(known) if offset is not None]
        self._read_existing(earlier)
        #: The due times of the rescheduled events that late calls must compare with their own time.
        self._rescheduled_ms = self._read_rescheduled(earlier)
        # An erasure blanks the effects that still wait for this partition.
        erased = set(flagged(self._batch)) if self._batch.has_targeted else ()
        for i, offset in enumerate(known):
            if i in erased:
                continue
            try:
                self._apply(i, self._new_ids.get(self._ids[i], offset))
            except (Conflict, InvalidArgument) as error:
                self.rejected[i] = error
            if token := self._terms_of(i).send:
                self._note_send(i, token)

    @property
    def added_pending(self) -> int:
        """The change in the number of pending events."""
        now_ms = self._staging.now_ms
        added = sum(self._due_ms[i] > now_ms for i in self._new)
        return added - sum(not self._is_about_to_fire(offset) for offset in self._cancelled)

    @property
    def nbytes(self) -> int:
        """The size of the bodies that `stage` returns, without the stored results of repeated cancels."""
        ends = self._batch.body_ends
        batch = self._batch
        events = sum(_ROW_BYTES + batch.id_len[i] + ends[i + 1] - ends[i] for i in self._new)
        events += RESULT_BYTES * (len(self._deadlines) + len(self._links) + len(self._sent))
        events += 2 * RESULT_BYTES * len(self._superseding)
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
        now_ms = staging.now_ms
        epoch = staging.epoch
        parts = []
        if self._new:
            batch = self._batch.with_due(np.array(self._due_ms, np.int64).tobytes())
            if len(self._new) < batch.count:
                batch = batch.select(self._new)
            staging.add(Stored(batch, self._first_offset, now_ms), self._new_ids, limited=False)
            parts.append(records.publish(batch, now_ms, epoch))
            for offset, deadline_ms in self._deadlines.items():
                parts.append(deadlines.note(staging, offset, deadline_ms))
            parts += links.note_all(staging, self._links)
            for name, offset in self._superseding.items():
                parts.append(staging.store_result(links.superseded_result_id(*name), offset))
        for token, offset in self._sent.items():
            parts.append(staging.store_result(links.sent_result_id(token), offset))
        self._fired.overtaken = self._overtaken
        self._fired.superseding = self._superseding
        if self._moved:
            for offset, due_ms in self._moved.items():
                staging.move(offset, due_ms)
            offsets, times = np.array(list(self._moved.items()), np.int64).T
            parts.append(records.move(Due(times, offsets), now_ms, epoch))
        if cancelled := sorted(self._cancelled):
            staging.cancel(cancelled)
            parts.append(records.cancel(np.array(cancelled, np.int64), now_ms, epoch))
        return [*parts, *cancel_results.note_repeats(staging, sorted(self._cancelled_again))]

    def _newest(self) -> Sequence[int | None]:
        """Return the offset of the event that has each effect's id, if there is one."""
        known = list(self._staging.find(self._ids) or [None] * len(self._ids))
        for i, message_id in enumerate(self._ids) if self._fired.holders else ():
            offset = self._fired.holders.get(message_id)
            if known[i] is None and offset is not None and self._terms_of(i).is_job:
                known[i] = offset if self._staging.state.is_stored(offset) else None
        return known

    def _apply(self, i: int, offset: int | None) -> None:
        """Add effect `i` to the plan. `offset` is that of the newest event with its id."""
        verb = self._verbs[i]
        due_ms = self._due_ms[i]
        staging = self._staging
        if verb == Verb.PUBLISH and offset is not None and not self._has_given_up(i, offset):
            existing = self._existing(i, offset)
            is_held = self._terms_of(i).is_job and self._fired.holders.get(self._ids[i]) == offset
            duplicate = staging.is_duplicate(offset, existing, is_held=is_held)
            if duplicate is not False and self._terms_of(i).is_job:
                self.kept[i] = offset
            if duplicate is None:
                only_time = staging.differs_only_in_time(offset, existing)
                raise ids_taken([self._ids[i].decode(errors="replace")], only_time=only_time)
            if duplicate:
                return
        is_pending = offset is not None and self._is_pending(offset)
        if offset is not None and is_pending and not self._may_change(i, offset):
            return
        if verb not in CHANGES:
            self._succeed(i, offset, is_pending=is_pending)
        elif offset is None or not is_pending:
            self._note_repeat(i, offset)
        elif verb == Verb.RESCHEDULE:
            staging.limits.check_due(due_ms, staging.now_ms)
            check_reschedule(self._existing(i, offset).expires_ms, due_ms)
            self._moved[offset] = due_ms
        else:
            self._cancelled.add(offset)

    def _has_given_up(self, i: int, offset: int) -> bool:
        """Tell whether effect `i` is a job, and the one at `offset` has ended without success."""
        if not self._terms_of(i).is_job:
            return False
        if offset in self._cancelled or offset in self._fired.unsuccessful:
            return True
        is_stored = offset < self._first_offset
        return is_stored and self._staging.event_state(offset) is EventState.CANCELLED

    def _note_send(self, i: int, token: bytes) -> None:
        """Remember the job that effect `i` has added, or the one that has its id instead."""
        if i in self.kept:
            self._sent[token] = self.kept[i]
        elif i not in self.rejected:
            self._sent[token] = self._new_ids[self._ids[i]]

    def _succeed(self, i: int, newest: int | None, *, is_pending: bool) -> None:
        """Add the event of effect `i`, whose id was last used by the event at offset `newest`.

        If that event is still pending, it is cancelled. A KEEP instead keeps it and adds nothing.
        """
        if newest is None:
            self._add_event(i, None, None)
            return
        verb = self._verbs[i]
        if verb == Verb.KEEP:
            kept = newest if is_pending else self._fired_to_keep(i, newest)
            if kept is not None:
                self.kept[i] = kept
                return
        is_overtaken = verb == Verb.REPLACE and not is_pending and self._was_pending(i, newest)
        is_replaced = is_pending or (is_overtaken and self._is_about_to_fire(newest))
        link = self._last_fired(newest, is_replaced=is_replaced)
        self._add_event(i, newest if is_replaced else None, link)
        if is_replaced:
            self._cancelled.add(newest)
        elif is_overtaken:
            self._overtaken.add(newest)

    def _add_event(self, i: int, replaced: int | None, link: int | None) -> None:
        """Add the event of effect `i` to the plan.

        `replaced` is the offset of the pending event that it replaces, whose `max_wait` deadline it
        inherits. `link` is the offset of the last event that fired under its id; see `links.py`.
        """
        now_ms = self._staging.now_ms
        self._staging.limits.check_due(self._due_ms[i], now_ms)
        if (expires_ms := self._batch.expires(i)) is not None:
            check_expiry(expires_ms, self._due_ms[i])
        offset = self._new_ids[self._ids[i]] = self._first_offset + len(self._new)
        self._new.append(i)
        terms = self._terms_of(i)
        if link is not None:
            self._links[offset] = link
            if terms.until_started and self._verbs[i] == Verb.REPLACE:
                self._superseding[self._ids[i], self._batch.key(i)] = offset
        deadline_ms = None if replaced is None else self._deadline(replaced)
        if terms.max_wait_ms:
            deadline_ms = min(now_ms + terms.max_wait_ms, deadline_ms or MAX_TIME_MS)
        if deadline_ms is not None:
            self._deadlines[offset] = deadline_ms
            self._due_ms[i] = min(self._due_ms[i], deadline_ms)

    def _terms_of(self, i: int) -> Terms:
        return self._terms.get(i, self._default_terms)

    def _last_fired(self, newest: int, *, is_replaced: bool) -> int | None:
        """Return the offset of an id's last fired event, to which its next event must link.

        `newest` is the id's newest event. If that is cancelled or replaced, its own link is passed
        on.
        """
        if is_replaced or newest in self._cancelled:
            if newest >= self._first_offset:
                return self._links.get(newest)
            return links.earlier(self._staging.state, newest, self._staging.stored_result)
        if newest >= self._first_offset:
            return newest
        return links.last_fired(self._staging, newest)

    def _fired_to_keep(self, i: int, newest: int) -> int | None:
        """Return the offset of a fired event that KEEP `i` can keep, or None.

        The event must have been pending at the call, and not started by then. Its handler thus runs
        after the call, and does the work for which the caller wanted an event.
        """
        offset: int | None = newest
        if self._terms_of(i).until_started:
            offset = self._last_fired(newest, is_replaced=False)
        if offset is None or offset in self._overtaken or not self._was_pending(i, offset):
            return None
        if offset < self._superseding.get((self._ids[i], self._batch.key(i)), 0):
            return None
        expires_ms = self._existing(i, offset).expires_ms
        if expires_ms is not None and expires_ms <= self._staging.now_ms:
            return None
        is_unstarted = self._is_about_to_fire(offset) or self._fired.was_unstarted(offset)
        return offset if is_unstarted else None

    def _was_pending(self, i: int, offset: int) -> bool:
        """Tell whether a fired event has the key of effect `i`, and was due after its call."""
        if not self._looks_back(i, offset):
            return False
        if offset < self._first_offset:
            self._read([(i, offset)])
        existing = self._existing(i, offset)
        if offset >= self._first_offset:
            due_ms = self._due_ms[self._new[offset - self._first_offset]]
        else:
            due_ms = self._rescheduled_ms.get(offset) or existing.delayed_to_ms
        return existing.key == self._batch.key(i) and due_ms > self._terms_of(i).called_ms

    def _looks_back(self, i: int, offset: int) -> bool:
        """Tell whether effect `i` must check if a fired event was still pending at its call."""
        called_ms = self._terms_of(i).called_ms
        staging = self._staging
        if not called_ms or offset in self._cancelled:
            return False
        if offset >= self._first_offset:
            row = self._new[offset - self._first_offset]
            # An event without a delay is due when it is stored, which is after the call. Yet it was
            # never pending.
            return self._terms_of(i).until_started or self._batch.due[row] != NOW
        # Such a replacement supersedes all fired events of its id and key; see `_add_event`.
        supersedes = self._verbs[i] == Verb.REPLACE and called_ms == UNTIL_STARTED
        if supersedes and not staging.is_about_to_fire(offset):
            return False
        has_fired = staging.event_state(offset) is EventState.FIRED
        is_late = staging.now_ms - called_ms >= LATE_CALL_MS
        return is_late and has_fired and staging.state.may_show(offset)

    def _is_about_to_fire(self, offset: int) -> bool:
        if offset >= self._first_offset:
            return self._due_ms[self._new[offset - self._first_offset]] <= self._staging.now_ms
        return self._staging.is_about_to_fire(offset)

    def _deadline(self, offset: int) -> int | None:
        """Return the `max_wait` deadline that a pending event passes to its replacement, if any.

        A deadline in the past no longer applies if the event was rescheduled.
        """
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
        """If effect `i` cancels an event a second time, have that recorded for a later undo."""
        if offset is None or not (self._is_repeat(i, offset) and self._may_change(i, offset)):
            return
        if cancel_results.is_new_repeat(self._staging, offset):
            self._cancelled_again.add(offset)

    def _may_change(self, i: int, offset: int) -> bool:
        """Tell whether the key of effect `i` allows it to change the event at `offset`.

        A cancel or reschedule with another key does nothing. An effect that adds an event raises
        Conflict instead: the other key's event could neither stay beside a replacement, nor stand
        in for the new event.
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
        """Return how effect `i` compares with the event at `offset`, which must have been read."""
        if offset >= self._first_offset:
            return Existing.of(self._batch, i, self._batch, self._new[offset - self._first_offset])
        if (stored := self._staging.in_memory(offset)) is not None:
            return self._compare(i, stored, offset - stored.start)
        return self._reads[i, offset]

    def _compare(self, i: int, stored: Stored | Page, row: int) -> Existing:
        """Compare effect `i` with a stored event, and note its due time if it had a delay."""
        existing = Existing.of(self._batch, i, stored.batch, row)
        due_ms = stored.batch.due[row]
        # An event without a delay has the time of its storage as its due time.
        had_delay = due_ms != self._staging.state.times.to_clock(stored.published_at(row))
        return existing._replace(delayed_to_ms=due_ms) if had_delay else existing

    def _needs_content(self, i: int, offset: int) -> bool:
        """Tell whether a change depends on the key or the expiry of the event that has its id."""
        is_checked = self._verbs[i] == Verb.RESCHEDULE or self._batch.key_len[i] > 0
        return is_checked and (self._is_pending(offset) or self._is_repeat(i, offset))

    def _read_rescheduled(self, earlier: list[tuple[int, int]]) -> dict[int, int]:
        if not (self._terms or self._default_terms.called_ms not in {0, UNTIL_STARTED}):
            return {}
        offsets = [offset for i, offset in earlier if self._looks_back(i, offset)]
        return self._staging.state.timers.dues_of(offsets) if offsets else {}

    def _read_existing(self, earlier: list[tuple[int, int]]) -> None:
        """Raise one ReadNeeded for all the existing events that are needed and not in memory."""
        self._read(
            (i, offset)
            for i, offset in earlier
            if self._verbs[i] == Verb.PUBLISH
            or self._needs_content(i, offset)
            or self._looks_back(i, offset)
        )

    def _read(self, wanted: Iterable[tuple[int, int]]) -> None:
        """Raise ReadNeeded unless the events of all `wanted` (index, offset) pairs are at hand."""
        cold = [
            (i, offset)
            for i, offset in wanted
            if (i, offset) not in self._reads and self._staging.in_memory(offset) is None
        ]

        def compare(i: int, offset: int, page: Page, row: int) -> None:
            self._reads[i, offset] = self._compare(i, page, row)

        self._staging.read_first(cold, compare)
