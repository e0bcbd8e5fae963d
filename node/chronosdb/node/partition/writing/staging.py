"""The interface of proposals, and the changes they stage during one write group.

The writer calls each request's `decide` method to build a log record. That method sees the changes
staged by earlier requests. The request is then told its outcome exactly once: `committed` is called
on success, and `refused` on failure.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import numpy as np
from msgspec import Struct

from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import NOTHING, Due, earliest_ms
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.producer_records import Producer
from chronosdb.node.partition.stored.reader import Stored
from chronosdb.node.partition.stored.relay_records import Serial
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.limits import Limits
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded
from chronosdb.sched import RunSet
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch, encode_batch
from chronosdb.wire.batch import TARGETED
from chronosdb.wire.errors import ChronosError


class Existing(NamedTuple):
    """How a published event compares with the stored one that has its message id."""

    same_content: bool
    same_due: bool
    #: Whether the key, payload and headers are the same.
    same_body: bool
    #: The stored event's expiry time and key.
    expires_ms: int | None
    key: bytes | None
    #: The stored event's due time as published, or 0 if it had no delay. Only `EffectPlan` sets it.
    delayed_to_ms: int = 0

    @classmethod
    def of(cls, published: EventBatch, i: int, stored: EventBatch, row: int) -> Existing:
        if stored.has_targeted and stored.flags[row] & ~published.flags[i] & TARGETED:
            # A copy under its job's id has other times than that job, and further headers.
            original = EventBatch(encode_batch([as_published(stored, row)[1]]))
            same = published.same_body(i, original, 0)
            return cls(same, False, same, None, stored.key(row))
        same_due = published.due[i] == stored.due[row]
        same_content = published.same_content(i, stored, row)
        same_body = same_content or published.same_body(i, stored, row)
        return cls(same_content, same_due, same_body, stored.expires(row), stored.key(row))


class Staging(Struct):
    """The partition state plus the changes of the write group that is being built."""

    now_ms: int
    state: PartitionState
    #: The leader epoch. A staged EPOCH record updates it for the records that follow.
    epoch: int
    events: Fetcher
    #: The offset of the next event.
    next_offset: int
    limits: Limits
    #: Brings the dedup window up to date, and returns whether that was necessary.
    slide_window: Callable[[], bool]
    #: Returns the cluster's feature level.
    #: The batches of this group, in offset order, each with a map from message id to offset.
    published: list[tuple[Stored, Mapping[bytes, int]]] = []
    #: The ids of the first `_merged` batches. Built lazily: most groups have only one batch.
    _known: dict[bytes, int] = {}
    _merged: int = 0
    #: Consumer groups that this write group creates or resets (True), or deletes (False).
    groups: dict[str, bool] = {}
    #: This group's events that are already due, in offset order. They fire in the same commit.
    due: list[Due] = []
    #: The new state of each event that this group cancels or reschedules. Its old timer must not
    #: fire, even if the wheel says that it is due.
    withdrawn: dict[int, EventState] = {}
    #: New due times of the events rescheduled in this group.
    rescheduled: dict[int, int] = {}
    #: This group's change to the number of pending events, not counting timers that fire.
    waiting: int = 0
    #: The positions that this group's transactions acknowledge, by consumer group.
    acknowledged: dict[str, RunSet] = {}
    #: The last relayed entry that this group applies, by source.
    received: dict[bytes, Serial] = {}
    #: Whether this group holds a transaction's effects. Other partitions rely on those, so they are
    #: synced in every fsync mode.
    has_effects: bool = False
    #: The transactional Kafka producers that this group changes or forgets.
    producers: dict[bytes, Producer | None] | None = None
    _results: dict[bytes, int] = {}

    @property
    def pending(self) -> int:
        """The number of pending events, including staged changes."""
        return len(self.state.timers.pending) + self.waiting

    def stored_result(self, result_id: bytes) -> int | None:
        """Return the stored or staged result with this id, or None if the request is new."""
        staged = self._results.get(result_id)
        return self.state.results.get(result_id) if staged is None else staged

    def stored_results(self, result_ids: Sequence[bytes]) -> dict[bytes, int]:
        """Return the results of many requests by result id, together with all that are staged."""
        return self.state.results.get_many(result_ids) | self._results

    def store_result(self, result_id: bytes, result: int) -> Draft:
        """Stage the result of a request, and return the RESULT record for it."""
        self._results[result_id] = result
        return records.result(result_id, result, self.now_ms, self.epoch)

    def find(self, ids: Sequence[bytes]) -> list[int | None] | None:
        """Look up ids in the dedup index and in this write group. Return None if all are new."""
        known = self.state.dedup.find(ids)
        if known is not None and self.slide_window():
            known = self.state.dedup.find(ids)
        if not self.published:
            return known
        for _, offsets in self.published[self._merged :]:
            self._known.update(offsets)
        self._merged = len(self.published)
        if self._known.keys().isdisjoint(ids):
            return known
        earlier = [self._known.get(i) for i in ids]
        if known is None:
            return earlier
        return [e if e is not None else k for e, k in zip(earlier, known, strict=True)]

    def is_duplicate(
        self, offset: int, existing: Existing, *, is_held: bool = False
    ) -> bool | None:
        """Tell whether a publish repeats the event at `offset`, which has its id (guarantee I5).

        None means a conflict. Once the id is no longer reserved, only the same event for the same
        due time is a repeat, and any other is new. A job `is_held` for longer than that.
        """
        same = existing.same_content and self.state.may_show(offset)
        if is_held or self.state.dedup.is_reserved(offset):
            return same or None
        return same and existing.same_due

    def differs_only_in_time(self, offset: int, existing: Existing) -> bool:
        """Tell whether a publish conflicts with the event at `offset` only by due time or expiry."""
        return existing.same_body and self.state.may_show(offset)

    def has_group(self, name: str) -> bool:
        """Tell whether a consumer group exists, including staged changes."""
        return self.groups.get(name, name in self.state.groups)

    def is_current(self, name: str, group: GroupState) -> bool:
        """Tell whether a consumer group was neither reset nor deleted since `group` was read."""
        return name not in self.groups and self.state.groups.get(name) is group

    def read_first(
        self, cold: Sequence[tuple[int, int]], found: Callable[[int, int, Page, int], None]
    ) -> None:
        """Raise ReadNeeded unless `cold`, a list of (index, offset) pairs, is empty.

        The read calls `found(index, offset, page, row)` with the stored event of each pair.
        """

        def visit(first: int, page: Page) -> None:
            for row, (i, offset) in enumerate(cold[first : first + page.batch.count]):
                found(i, offset, page, row)

        if cold:
            offsets = np.array([offset for _, offset in cold], np.int64)
            raise ReadNeeded(partial(self.events.visit, offsets, visit))

    def in_memory(self, offset: int) -> Stored | None:
        """Return the batch that holds `offset`, if it is staged for this commit or cached."""
        return self._published_with(offset) or self.events.cached.stored(offset)

    def event_state(self, offset: int) -> EventState:
        """Return the state of the event at `offset`, including staged changes."""
        if offset in self.withdrawn:
            return self.withdrawn[offset]
        stored = self._published_with(offset)
        if stored is not None:
            fires_now = stored.batch.due[offset - stored.start] <= self.now_ms
            return EventState.FIRED if fires_now else EventState.PENDING
        return event_state(self.state.timers, offset)

    def age_ms(self, offset: int, published_ms: int | None) -> int:
        """Return how long the event at `offset` has been stored, given its record's log time."""
        if published_ms is None or self._published_with(offset) is not None:
            return 0
        return max(0, self.now_ms + self.state.times.offset_ms - published_ms)

    def is_about_to_fire(self, offset: int) -> bool:
        """Tell whether this write group both stores and fires an event, which no consumer has seen."""
        is_new = offset not in self.withdrawn and self._published_with(offset) is not None
        return is_new and self.event_state(offset) is EventState.FIRED

    def _published_with(self, offset: int) -> Stored | None:
        """Return the staged batch that holds `offset`, by binary search."""
        i = bisect_right(self.published, offset, key=lambda one: one[0].start) - 1
        return self.published[i][0] if i >= 0 else None

    def remaining(self, expired: Due) -> Due:
        """Return the due timers whose events this commit neither cancels nor reschedules."""
        keep = [offset not in self.withdrawn for offset in expired.offsets.tolist()]
        return expired.where(np.array(keep, dtype=np.bool_))

    def move(self, offset: int, due_ms: int) -> None:
        """Stage a new due time for a pending event."""
        self.withdrawn[offset] = EventState.PENDING
        self.rescheduled[offset] = due_ms

    def moved_to(self, offset: int) -> int | None:
        """Return a pending event's new due time, or None if it was not rescheduled."""
        return self.rescheduled.get(offset, self.state.timers.rescheduled.get(offset))

    def cancel(self, offsets: Sequence[int]) -> None:
        """Stage the cancellation of events that are pending, or about to fire."""
        if self.due and (unfired := list(filter(self.is_about_to_fire, offsets))):
            others = (due.where(~np.isin(due.offsets, unfired)) for due in self.due)
            self.due = [due for due in others if due.size]
            self.waiting += len(unfired)
        self.withdrawn.update(dict.fromkeys(offsets, EventState.CANCELLED))
        self.waiting -= len(offsets)

    def add(
        self,
        stored: Stored,
        ids: Mapping[bytes, int],
        *,
        limited: bool = True,
        moved: EventBatch | None = None,
    ) -> None:
        """Stage a batch of new events at the next offset, with its map from message id to offset.

        `moved` is the batch with other due times, if the same record reschedules it.

        Raises:
            InvalidArgument, Overloaded: `limited` is set, and the batch exceeds the topic's limits.
        """
        assert stored.start == self.next_offset
        batch = stored.batch if moved is None else moved
        due = NOTHING
        if earliest_ms(batch.due) <= self.now_ms:
            due_ms = np.frombuffer(batch.due, np.int64)
            past = (due_ms <= self.now_ms).nonzero()[0]
            due = Due(due_ms[past], past + stored.start)
        waiting = batch.count - len(due.offsets)
        if waiting and self.limits.max_delay_ms and limited:
            self.limits.check_batch(batch, self.now_ms)
        if waiting and self.limits.max_pending and limited:
            self.limits.check_pending(self.pending, waiting)
        self.waiting += waiting
        self.published.append((stored, ids))
        self.next_offset += batch.count
        if waiting < batch.count:
            self.due.append(due)


class Proposal(Protocol):
    """A request to write to a partition's log."""

    @property
    def nbytes(self) -> int:
        """The approximate number of bytes that this proposal adds to the log."""
        ...

    @property
    def sheddable(self) -> bool:
        """Whether this proposal may be refused when the disk or the queue is full."""
        ...

    @property
    def exclusive(self) -> bool:
        """Whether the request must be written and synced alone, not batched with others."""
        ...

    @property
    def acks(self) -> Acks:
        """The replication level required before `committed` is called."""
        ...

    def decide(self, staging: Staging) -> Draft | None:
        """Validate this request and return its log record, or None if nothing needs writing.

        Raises:
            ChronosError: the request is refused.
            ReadNeeded: data must be read from disk first. The whole group is then decided again.
        """
        ...

    def committed(self) -> None:
        """Tell the submitter that this proposal succeeded and its record is durable."""
        ...

    def refused(self, error: ChronosError) -> None:
        """Tell the submitter that this proposal failed with `error`."""
        ...
