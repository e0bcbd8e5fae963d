"""Proposals that cancel or reschedule pending events.

The committer both decides these requests and fires events, so the two cannot race. Whichever is
written to the log first wins.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

import numpy as np

from chronosdb.node.partition.reading.old_search import SearchNeeded
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due, Int64s
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing import cancel_results
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import NOW
from chronosdb.wire.errors import ChronosError, InvalidArgument
from chronosdb.wire.routing import is_named_by

Change = Literal["cancelled", "rescheduled", "already_fired", "not_found"]
#: Receives the result once it is durable.
ChangeOutcome = Callable[[Change | ChronosError], None]

_OVERHEAD: Final = 128


class Fields(NamedTuple):
    """The fields of an event that decide whether it may be changed."""

    key: bytes | None
    expires_ms: int | None

    @classmethod
    def of(cls, batch: EventBatch, row: int) -> Fields:
        return cls(batch.key(row), batch.expires(row))


class Hint(NamedTuple):
    """An id's pending event, found in advance so that the commit need not read anything."""

    offset: int
    fields: Fields | None


class ChangeProposal:
    """Reschedules an event by id, or cancels it if `due_ms` is None.

    The result is "not_found" if the event was erased, or if `key` is given and does not match it.
    With `offset`, only the event at that offset is meant. It is not found if it was replaced.

    If only a search of old events can find the id, the proposal writes nothing and is passed to
    `search`. That must call `searched` and submit it again, or refuse it.
    """

    sheddable = False
    exclusive = False
    acks = Acks.QUORUM
    nbytes = _OVERHEAD

    def __init__(
        self,
        message_id: bytes,
        due_ms: int | None,
        outcome: ChangeOutcome,
        key: bytes | None = None,
        offset: int | None = None,
        *,
        search: Callable[[ChangeProposal], None],
        hint: Hint | None = None,
    ) -> None:
        self._hint = hint
        self.message_id = message_id
        self._search = search
        self._needs_search = False
        #: Once a search was needed: the events that had the id then, the best match first. An event
        #: that gets the id during the search is not meant.
        self._candidates: list[int | None] = []
        self._is_searched = False
        self._given_offset = offset
        self._key = key
        self._due_ms = due_ms
        self._outcome = outcome
        self._change: Change = "not_found"
        #: The event at an offset, once it was read from disk.
        self._read: dict[int, Fields] = {hint.offset: hint.fields} if hint and hint.fields else {}

    def decide(self, staging: Staging) -> Draft | None:
        """Build the CANCEL or MOVE record. Raises InvalidArgument for a disallowed due time."""
        self._needs_search = False
        try:
            return self._decide(staging)
        except SearchNeeded:
            self._candidates = [staging.state.dedup.last(self.message_id)]
            self._needs_search = True
            return None

    def searched(self, old: Sequence[int]) -> None:
        """Take the offsets of the id's old events, the latest first."""
        self._candidates = [*old, *self._candidates]
        self._is_searched = True

    def _decide(self, staging: Staging) -> Draft | None:
        offset = self._offset(staging) if self._given_offset is None else self._given_offset
        if offset is None or not self._may_find(staging, offset):
            self._change = "not_found"
            return None
        event_state = staging.event_state(offset)
        is_cancelled = event_state is EventState.CANCELLED
        if is_cancelled and self._given_offset is not None and self._offset(staging) != offset:
            self._change = "not_found"
            return None
        if event_state is not EventState.PENDING:
            self._change = "cancelled" if is_cancelled else "already_fired"
            is_repeat = self._change == "cancelled" and self._due_ms is None
            if is_repeat and cancel_results.is_new_repeat(staging, offset):
                return cancel_results.note_repeats(staging, [offset])[0]
            return None
        if self._due_ms is None:
            return self._cancel(staging, offset)
        return self._move(staging, offset, self._due_ms)

    def committed(self) -> None:
        if self._needs_search:
            self._search(self)
        else:
            self._outcome(self._change)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)

    def _offset(self, staging: Staging) -> int | None:
        """Look up the offset of the event to change by its message id; None if not found.

        Beyond the dedup window, this finds unfinished events, and expired ids that are still stored.
        A late or retried request then learns that the event has fired or was cancelled.
        """
        if self._is_searched:
            return self._candidates[0]
        if self._hint and staging.event_state(self._hint.offset) is EventState.PENDING:
            return self._hint.offset  # No other event can take the id of a pending one.
        known = staging.find([self.message_id])
        if known is not None and known[0] is not None:
            return known[0]
        [old] = staging.events.old_offsets([self.message_id])
        return old[0] if old else staging.state.dedup.last(self.message_id)

    def _may_find(self, staging: Staging, offset: int) -> bool:
        """Tell whether the request may see the event: it is not erased, and the key matches."""
        if not staging.state.may_show(offset):
            return False
        return self._key is None or is_named_by(self._stored(staging, offset).key, self._key)

    def _stored(self, staging: Staging, offset: int) -> Fields:
        """Return the event's fields. Raises ReadNeeded if it must first be read from disk."""
        if offset in self._read:
            return self._read[offset]
        if (stored := staging.in_memory(offset)) is not None:
            return Fields.of(stored.batch, offset - stored.start)

        async def read() -> None:
            event = await staging.events.one(offset)
            self._read[offset] = Fields.of(event.stored.batch, event.start)

        raise ReadNeeded(read)

    def _cancel(self, staging: Staging, offset: int) -> Draft:
        self._change = "cancelled"
        staging.cancel([offset])
        return records.cancel(np.array([offset], np.int64), staging.now_ms, staging.epoch)

    def _move(self, staging: Staging, offset: int, due_ms: int) -> Draft:
        if due_ms == NOW:
            due_ms = staging.now_ms
        staging.limits.check_due(due_ms, staging.now_ms)
        check_reschedule(self._stored(staging, offset).expires_ms, due_ms)
        self._change = "rescheduled"
        staging.move(offset, due_ms)
        due = Due(np.array([due_ms], np.int64), np.array([offset], np.int64))
        return records.move(due, staging.now_ms, staging.epoch)


class ChangeFoundProposal:
    """Reschedules with one record those of some events that are still pending, or cancels them.

    The result has the offsets of those that were changed, and the number that may not have that due
    time. A reschedule needs the `fields` of every hint.
    """

    sheddable = False
    exclusive = False
    acks = Acks.QUORUM

    def __init__(
        self,
        events: Sequence[Hint],
        due_ms: int | None,
        outcome: Callable[[tuple[list[int], int] | ChronosError], None],
    ) -> None:
        self._events = dict(events)
        self._due_ms = due_ms
        self._outcome = outcome
        self._changed: list[int] = []
        self._disallowed = 0
        self.nbytes = _OVERHEAD + 16 * len(events)

    def decide(self, staging: Staging) -> Draft | None:
        pending = [
            offset
            for offset in self._events
            if staging.event_state(offset) is EventState.PENDING and staging.state.may_show(offset)
        ]
        if self._due_ms is not None:
            return self._move(
                staging, pending, staging.now_ms if self._due_ms == NOW else self._due_ms
            )
        self._changed = pending
        if not pending:
            return None
        staging.cancel(pending)
        return records.cancel(np.array(sorted(pending), np.int64), staging.now_ms, staging.epoch)

    def committed(self) -> None:
        self._outcome((self._changed, self._disallowed))

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)

    def _move(self, staging: Staging, pending: list[int], due_ms: int) -> Draft | None:
        self._changed = []
        with suppress(InvalidArgument):
            staging.limits.check_due(due_ms, staging.now_ms)
            self._changed = [offset for offset in pending if self._lasts_until(offset, due_ms)]
        self._disallowed = len(pending) - len(self._changed)
        if not self._changed:
            return None
        for offset in self._changed:
            staging.move(offset, due_ms)
        offsets = np.array(sorted(self._changed), np.int64)
        due = Due(np.full(len(offsets), due_ms, np.int64), offsets)
        return records.move(due, staging.now_ms, staging.epoch)

    def _lasts_until(self, offset: int, due_ms: int) -> bool:
        fields = self._events[offset]
        assert fields is not None
        return fields.expires_ms is None or due_ms < fields.expires_ms


class CancelManyProposal:
    """Cancels the given events that are still pending and due within a time range.

    The range is checked again because an event may have been rescheduled since the lookup. With
    `repeated_key`, that key's events that are already cancelled count as cancelled again, so that
    undoing the earlier cancel does not restore them.
    """

    sheddable = False
    exclusive = False
    acks = Acks.QUORUM

    def __init__(
        self,
        offsets: Int64s,
        due_ms: range,
        outcome: Callable[[int | ChronosError], None],
        *,
        cancel_id: str | None,
        repeated_key: bytes | None,
    ) -> None:
        self._cancel_id = cancel_id
        self._repeated_key = repeated_key
        self._offsets = offsets
        self._due_ms = due_ms
        self._outcome = outcome
        self._count = 0
        self.nbytes = _OVERHEAD + 8 * len(offsets)

    def decide(self, staging: Staging) -> Draft | None:
        pending = self._wanted(staging)
        self._count = len(pending)
        parts = []
        if self._repeated_key is not None and not self._has_begun(staging):
            parts.append(cancel_results.note_key(staging, self._repeated_key))
        if pending and self._cancel_id is not None:
            parts.append(cancel_results.note_bulk(staging, self._cancel_id))
        if pending:
            staging.cancel(pending)
            parts.append(records.cancel(np.array(pending, np.int64), staging.now_ms, staging.epoch))
        return records.atomic(parts) if len(parts) > 1 else next(iter(parts), None)

    def committed(self) -> None:
        self._outcome(self._count)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)

    def _has_begun(self, staging: Staging) -> bool:
        """Tell whether this is a retry, which must not count as cancelling its own events again."""
        if self._cancel_id is None:
            return False
        return staging.stored_result(cancel_results.bulk_result_id(self._cancel_id)) is not None

    def _wanted(self, staging: Staging) -> list[int]:
        """Return the offsets to cancel. Only the few that have been changed are checked one by one."""
        timers = staging.state.timers
        offsets: list[int] = self._offsets[timers.pending.mask(self._offsets)].tolist()
        changed = (staging.withdrawn.keys() & offsets) | (timers.rescheduled.keys() & offsets)
        unwanted = {offset for offset in changed if not self._is_wanted(staging, offset)}
        return [offset for offset in offsets if offset not in unwanted] if unwanted else offsets

    def _is_wanted(self, staging: Staging, offset: int) -> bool:
        if staging.event_state(offset) is not EventState.PENDING:
            return False
        moved_ms = staging.moved_to(offset)
        return moved_ms is None or moved_ms in self._due_ms


def check_reschedule(expires_ms: int | None, due_ms: int) -> None:
    """Raise InvalidArgument if the event would have expired by `due_ms`."""
    if expires_ms is not None and due_ms >= expires_ms:
        raise InvalidArgument(
            f"the event expires at {expires_ms}, so it would never be delivered if due at {due_ms}."
            " Choose an earlier time, or publish it again with replace=True"
        )
