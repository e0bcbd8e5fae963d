"""Proposals to the committer for publishes, consumer groups and epochs.

Each implements `Proposal` of `staging.py`. The committer calls `decide` to get the log record,
perhaps more than once, and later calls either `committed` or `refused`.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from chronosdb.node.partition.stored import attempts, records
from chronosdb.node.partition.stored.due import earliest_ms
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import Stored
from chronosdb.node.partition.stored.records import RetryRow, Run, SettleReason
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.writing import links
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.sequencing import StreamPlace
from chronosdb.node.partition.writing.staging import Existing, Staging
from chronosdb.sched import RetryRows, RunSet
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import NOW
from chronosdb.wire.errors import ChronosError, ids_taken
from chronosdb.wire.messages import WorkerInfo, encode
from chronosdb.wire.single import SingleEvent, join_events

#: Approximate bytes of a record besides its body.
_OVERHEAD: Final = 128
#: A SETTLE record takes more acks until it has this many runs and callbacks.
_JOINED_RUNS: Final = 4096
#: Attempts and notes join a record until it has this size. A story reads all of it.
_JOINED_BYTES: Final = 16 * 1024
#: Bytes of conflicting ids listed in an error. As text they may be three times as long.
_NAMED_BYTES: Final = 16 * 1024
#: A group's new incarnation gets a later time than the last one that its name had. If that one is
#: further ahead than this, it came from a deleted topic and a wrong clock, and is ignored.
_INCARNATION_LEAD_MS: Final = 1000

#: Receives the error, or None once the write is durable.
Outcome = Callable[[ChronosError | None], None]
#: Receives the error, or the events' offsets once they are durable.
PublishOutcome = Callable[["Placement | ChronosError"], None]


def ignore(_: ChronosError | None) -> None:
    """Do nothing. This is the completion callback for log writes that nobody waits for."""


class AllOutcomes:
    """Joins several writes. `outcome` gets the first error, once `seal` and all have been called."""

    def __init__(self, outcome: Outcome) -> None:
        self._outcome = outcome
        self._left = 1
        self._error: ChronosError | None = None

    def add(self) -> Outcome:
        """Return the callback for one more write."""
        self._left += 1
        return self.seal

    def seal(self, error: ChronosError | None = None) -> None:
        """Note that no more writes will be added."""
        self._error = self._error or error
        self._left -= 1
        if not self._left:
            self._outcome(self._error)


class Placement(Struct, frozen=True):
    """The offsets assigned to the events of a published batch.

    They are normally consecutive from `first_offset`. Otherwise, `offsets` lists each one.
    """

    first_offset: int
    offsets: Sequence[int] | None = None
    duplicates: Sequence[bool] | None = None
    #: The state of each duplicate's original, in the order of the duplicates.
    states: Sequence[EventState] = ()
    #: How long each of them has been stored. Empty if that is unknown.
    ages_ms: Sequence[int] = ()


class PublishProposal:
    """A request to store a batch of events, skipping duplicate message ids (guarantee I5)."""

    sheddable = True
    exclusive = False

    def __init__(
        self,
        batch: EventBatch | SingleEvent,
        outcome: PublishOutcome,
        acks: Acks = Acks.QUORUM,
        place: StreamPlace | None = None,
    ) -> None:
        self.place = place
        self.acks = acks
        self.events = batch
        self._outcome = outcome
        self._placement: Placement | None = None
        self.nbytes = len(batch.blob) + _OVERHEAD

    @cached_property
    def _batch(self) -> EventBatch:
        events = self.events
        return events if isinstance(events, EventBatch) else EventBatch(events.blob)

    @cached_property
    def _existing(self) -> dict[tuple[int, int], Existing]:
        """How event i compares with the stored event at an offset, by (i, offset)."""
        return {}

    @cached_property
    def _published_ms(self) -> dict[int, int]:
        """The log time of each compared event, by its offset."""
        return {}

    @cached_property
    def _read(self) -> set[tuple[int, int]]:
        """The keys of `_existing` whose events were read from disk, and need not be read again."""
        return set()

    @classmethod
    def decide_together(cls, singles: Sequence[PublishProposal], staging: Staging) -> Draft | None:
        """Build one PUBLISH record for requests that each hold a `SingleEvent`.

        Return None if any id is not new. In that case, or after an error, nothing is staged. The
        requests must then be decided one by one, because their outcomes may differ.
        """
        events: list[SingleEvent] = []
        offsets: dict[bytes, int] = {}
        start = offset = staging.next_offset
        for single in singles:
            assert type(single.events) is SingleEvent
            if single.place is not None:
                single.place.check()
                single.place.is_accepted = True
            events.append(single.events)
            offsets[single.events.message_id] = offset
            single._placement = Placement(offset)  # noqa: SLF001 - an instance of this class
            offset += 1
        if len(offsets) < len(events) or staging.find([*offsets]) is not None:
            return None
        batch = join_events(events, staging.now_ms)
        staging.add(Stored(batch, start, staging.now_ms), offsets)
        return records.publish(batch, staging.now_ms, staging.epoch)

    def decide(self, staging: Staging) -> Draft | None:
        """Build the record, or return None if all events are duplicates; see `_stage_events`."""
        if self.place is not None:
            self.place.check()
        parts = self._stage_events(staging)
        if self.place is not None:
            self.place.is_accepted = True
        return records.atomic(parts) if len(parts) > 1 else next(iter(parts), None)

    def _stage_events(self, staging: Staging) -> list[Draft]:
        """Stage the new events, and return their PUBLISH record followed by any links.

        Raises:
            Conflict: an id belongs to an event with different content.
            InvalidArgument: an event that is due now has expired, or one is due too far ahead.
            Overloaded: too many events would be pending.
        """
        batch = self._batch
        ids = self._batch.ids()
        start = staging.next_offset
        known = staging.find(ids)
        offsets = dict(zip(ids, range(start, start + len(ids)), strict=True))
        targets: dict[int, int] = {}
        if known is None and len(offsets) == len(ids):
            self._placement = Placement(start)
        else:
            holders = dict(zip(ids, known or (), strict=False))
            batch, ids = self._without_duplicates(staging, ids, known or [None] * len(ids))
            if not ids:
                self._note_states(staging)
                return []
            offsets = dict(zip(ids, range(start, start + len(ids)), strict=True))
            targets = links.of_successors(staging, {offsets[i]: holders.get(i) for i in ids})
        if earliest_ms(batch.due) == NOW:  # NOW is the lowest of all times.
            batch = _stamped(batch, staging.now_ms)
            batch.check_expiries()
        staging.add(Stored(batch, start, staging.now_ms), offsets)
        self._note_states(staging)
        return [
            records.publish(batch, staging.now_ms, staging.epoch),
            *links.note_all(staging, targets),
        ]

    def _note_states(self, staging: Staging) -> None:
        """Add to the result the state and the age of each duplicate's original."""
        assert self._placement is not None
        offsets = self._placement.offsets
        duplicates = self._placement.duplicates
        if offsets and duplicates:
            originals = list(compress(offsets, duplicates))
            states = list(map(staging.event_state, originals))
            ages_ms = [staging.age_ms(one, self._published_ms.get(one)) for one in originals]
            self._placement = replace(self._placement, states=states, ages_ms=ages_ms)

    def committed(self) -> None:
        assert self._placement is not None
        self._outcome(self._placement)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)

    def _without_duplicates(
        self, staging: Staging, ids: list[bytes], known: list[int | None]
    ) -> tuple[EventBatch, list[bytes]]:
        """Return the batch's new events and their ids, and note all offsets for the result.

        `known` has the offset at which each id is already stored, or None. A duplicate gets the
        offset of its original, which may also be earlier in this batch.
        """
        self._compare(staging, known)
        batch = self._batch
        offsets: list[int] = []
        new: list[int] = []
        first_with: dict[bytes, int] = {}
        for i, (message_id, offset) in enumerate(zip(ids, known, strict=True)):
            if offset is not None and (duplicate := self._repeats(staging, i, offset)) is not False:
                if duplicate is None:
                    raise ids_taken(
                        self._conflicts(staging, ids, known, i),
                        is_batch=batch.count > 1,
                        only_time=staging.differs_only_in_time(offset, self._existing[i, offset]),
                    )
                offsets.append(offset)
            elif (original := first_with.setdefault(message_id, i)) != i:
                if not batch.same_content(i, batch, original):
                    only_time = batch.same_body(i, batch, original)
                    raise ids_taken([_text(message_id)], is_batch=True, only_time=only_time)
                offsets.append(offsets[original])
            else:
                offsets.append(staging.next_offset + len(new))
                new.append(i)
        fresh = set(new)
        self._placement = Placement(offsets[0], offsets, [i not in fresh for i in range(len(ids))])
        return (batch.select(new) if new else batch), [ids[i] for i in new]

    def _repeats(self, staging: Staging, i: int, offset: int) -> bool | None:
        """Tell whether event `i` is a duplicate of the event at `offset`. None means a conflict."""
        return staging.is_duplicate(offset, self._existing[i, offset])

    def _conflicts(
        self, staging: Staging, ids: list[bytes], known: list[int | None], first: int
    ) -> list[str]:
        """List the message ids that were reused with different content, for an error message.

        The search starts at index `first` of the batch. A long list is cut short.
        """
        names: list[str] = []
        bytes_left = _NAMED_BYTES
        for i in range(first, len(ids)):
            offset = known[i]
            if offset is not None and self._repeats(staging, i, offset) is None:
                names.append(_text(ids[i]))
                bytes_left -= len(ids[i])
                if bytes_left <= 0:
                    break
        return names

    def _compare(self, staging: Staging, known: list[int | None]) -> None:
        """Compare each event with the stored event of the same id, and fill in `_existing`.

        Raises:
            ReadNeeded: some stored events are not in memory. The read compares them.
        """
        on_disk: list[tuple[int, int]] = []
        for i, offset in enumerate(known):
            if offset is None:
                continue
            # Compare again at every attempt: an offset that is only staged in this write group may
            # hold another event when the group is decided again.
            if (stored := staging.in_memory(offset)) is not None:
                row = offset - stored.start
                self._existing[i, offset] = Existing.of(self._batch, i, stored.batch, row)
                self._published_ms[offset] = stored.published_ms
            elif (i, offset) not in self._read:
                on_disk.append((i, offset))

        def compare(i: int, offset: int, page: Page, row: int) -> None:
            self._existing[i, offset] = Existing.of(self._batch, i, page.batch, row)
            self._published_ms[offset] = page.published_at(row)
            self._read.add((i, offset))

        staging.read_first(on_disk, compare)


class SettleProposal:
    """A request to record a consumer group's acks. Further acks can join it while it is queued.

    Notes on how the jobs have ended share its record, so that no ack is seen without them (I45).
    It has no effect if the group is reset or deleted first.
    """

    sheddable = False
    exclusive = False
    acks = Acks.QUORUM

    def __init__(
        self,
        group: str,
        state: GroupState,
        reason: SettleReason,
        on_committed: Callable[[Sequence[Run]], None] | None = None,
    ) -> None:
        """`on_committed` is called with all settled runs, before any `outcome` callback."""
        self._on_committed = on_committed
        self._group = group
        self._state = state
        self._reason = reason
        self._runs: list[Run] = []
        #: Each note, and whether its job's ack is in this record.
        self._notes: tuple[tuple[records.FailureNote, bool], ...] = ()
        self._note_bytes = 0
        self._outcomes: list[Outcome] = []
        self._decided = False

    @property
    def nbytes(self) -> int:
        return _OVERHEAD + 16 * len(self._runs) + self._note_bytes

    @property
    def open(self) -> bool:
        """Whether more acks can join this request: it is neither full nor being written yet."""
        is_small = len(self._runs) + len(self._outcomes) < _JOINED_RUNS
        return not self._decided and is_small and self._note_bytes < _JOINED_BYTES

    def has_room_for(self, note: records.FailureNote) -> bool:
        """Tell whether a note can join this request. A large one needs a request of its own."""
        return self._note_bytes + note.nbytes < _JOINED_BYTES

    def add_note(self, note: records.FailureNote, *, with_ack: bool = False) -> None:
        """Add a note. One that comes `with_ack` is dropped if a transaction ends its job first."""
        self._notes += ((note, with_ack),)
        self._note_bytes += note.nbytes

    def add(self, runs: Iterable[Run], outcome: Outcome) -> None:
        """Add more acknowledged ranges of events to this queued proposal.

        The `outcome` callback is called when the write succeeds or fails.
        """
        assert not self._decided
        joined = self._runs
        for start, stop in runs:
            if joined and joined[-1][1] == start:
                joined[-1] = joined[-1][0], stop
            else:
                joined.append((start, stop))
        self._outcomes.append(outcome)

    def decide(self, staging: Staging) -> Draft | None:
        self._decided = True
        if len(self._runs) > 1:
            self._runs = list(iter(RunSet(self._runs)))
        if not (self._runs or self._notes) or not staging.is_current(self._group, self._state):
            return None
        settle = records.settle(
            self._group, self._reason, self._runs, staging.now_ms, staging.epoch
        )
        if not self._notes:
            return settle
        is_settled = self._state.cursor.is_settled
        notes = [
            records.failure(note, staging.now_ms, staging.epoch)
            for note, with_ack in self._notes
            if not (with_ack and is_settled(records.unpack_runs(note.runs)[0][0]))
        ]
        return records.atomic([*notes, settle] if self._runs else notes)

    def committed(self) -> None:
        if self._on_committed is not None:
            self._on_committed(self._runs)
        self._report(None)

    def refused(self, error: ChronosError) -> None:
        self._decided = True  # An ack that joined now would never get its outcome.
        self._report(error)

    def _report(self, error: ChronosError | None) -> None:
        for outcome in self._outcomes:
            outcome(error)
        # Break a cycle: the callbacks refer to the group, which keeps its last proposal.
        self._outcomes.clear()
        self._on_committed = None
        self._notes = ()


class AttemptsProposal:
    """A request to record a group's attempts. Further ones can join it while it is queued."""

    sheddable = False
    exclusive = False
    acks = Acks.QUORUM

    def __init__(self, group: str, state: GroupState) -> None:
        self._group = group
        self._state = state
        self._by_worker: dict[WorkerInfo | None, bytes] = {}
        self._outcomes: list[Outcome] = []
        self._decided = False
        self.nbytes = _OVERHEAD + len(group)

    @property
    def open(self) -> bool:
        """Whether more attempts can join this request."""
        return not self._decided and self.nbytes < _JOINED_BYTES

    def add(self, worker: WorkerInfo | None, rows: bytes, outcome: Outcome) -> None:
        """Add a worker's packed rows. `outcome` is called when the write succeeds or fails."""
        if worker is not None and worker not in self._by_worker:
            self.nbytes += len(encode(worker))
        self.nbytes += len(rows)
        self._by_worker[worker] = self._by_worker.get(worker, b"") + rows
        self._outcomes.append(outcome)

    def decide(self, staging: Staging) -> Draft | None:
        self._decided = True
        if not staging.is_current(self._group, self._state):
            return None
        body = attempts.Attempts(self._group, list(self._by_worker.items()))
        return attempts.draft(body, staging.now_ms, staging.epoch)

    def committed(self) -> None:
        self._report(None)

    def refused(self, error: ChronosError) -> None:
        self._decided = True
        self._report(error)

    def _report(self, error: ChronosError | None) -> None:
        for outcome in self._outcomes:
            outcome(error)
        self._outcomes.clear()
        self._by_worker.clear()  # The group keeps its last proposal.


@dataclass(frozen=True, slots=True)
class WriteProposal:
    """A proposal whose log record is built by a callback, which may return None to skip it."""

    draft: Callable[[Staging], Draft | None]
    outcome: Outcome
    nbytes: int
    sheddable: bool = False
    exclusive: bool = False
    acks: Acks = Acks.QUORUM

    def decide(self, staging: Staging) -> Draft | None:
        return self.draft(staging)

    def committed(self) -> None:
        self.outcome(None)

    def refused(self, error: ChronosError) -> None:
        self.outcome(error)


def retry(
    group: str, state: GroupState, rows: Sequence[RetryRow] | RetryRows, outcome: Outcome
) -> WriteProposal:
    """Build a proposal that saves failed deliveries, so attempt counts survive restarts."""

    def draft(staging: Staging) -> Draft | None:
        if not staging.is_current(group, state):
            return None
        return records.retry(group, rows, staging.now_ms, staging.epoch)

    return WriteProposal(draft, outcome, _OVERHEAD + 20 * len(rows))


def roster(
    state: GroupState | None, change: records.RosterChange, outcome: Outcome
) -> WriteProposal:
    """Build a proposal that changes a group's roster. `state` is None for a group being created."""

    def draft(staging: Staging) -> Draft | None:
        if state is not None and not staging.is_current(change.group, state):
            return None
        return records.roster(change, staging.now_ms, staging.epoch)

    leased = change.handover.runs if change.handover else b""
    nbytes = len(change.group) + len(change.added) + len(change.removed) + len(leased)
    if change.handover is not None:
        nbytes += records.LAST_START_BYTES * len(change.handover.last_starts)
        nbytes += records.PULLED_LEASE_BYTES * len(change.handover.leases)
    return WriteProposal(draft, outcome, _OVERHEAD + nbytes)


def loans(state: GroupState, change: records.LoanChange, outcome: Outcome) -> WriteProposal:
    """Build a proposal that begins or ends a group's loans."""

    def draft(staging: Staging) -> Draft | None:
        if not staging.is_current(change.group, state):
            return None
        return records.loans(change, staging.now_ms, staging.epoch)

    return WriteProposal(draft, outcome, _OVERHEAD + len(change.lent) + 48 * len(change.ends))


def failure(state: GroupState, note: records.FailureNote, outcome: Outcome) -> WriteProposal:
    """Build a proposal that logs why a delivery failed. It is dropped under overload."""

    def draft(staging: Staging) -> Draft | None:
        if not staging.is_current(note.group, state):
            return None
        return records.failure(note, staging.now_ms, staging.epoch)

    return WriteProposal(draft, outcome, note.nbytes, True)


def withdraw(
    everywhere: RunSet,
    by_group: Sequence[tuple[str, GroupState, SettleReason, RunSet]],
    outcome: Outcome,
    stops: Sequence[tuple[str, GroupState, RunSet]] = (),
    user: str = "",
) -> WriteProposal:
    """Build a proposal that withdraws fired events, in one atomic record.

    The positions in `everywhere` are withdrawn from all groups. Each entry of `by_group` settles
    more positions in one group, unless that group is reset or deleted first. Likewise, each of
    `stops` requests a stop of running events, in the name of `user`.
    """

    def draft(staging: Staging) -> Draft | None:
        when = staging.now_ms, staging.epoch
        parts = [records.withdraw(everywhere, *when)] if everywhere else []
        parts += [
            records.settle(name, reason, runs, *when)
            for name, state, reason, runs in by_group
            if staging.is_current(name, state)
        ]
        parts += [
            records.stop_request(name, runs, user, *when)
            for name, state, runs in stops
            if staging.is_current(name, state)
        ]
        return records.atomic(parts) if parts else None

    nbytes = sum(4 * _OVERHEAD + 16 * len(runs) for *_, runs in by_group)
    nbytes += sum(4 * _OVERHEAD + len(user) + 16 * len(runs) for *_, runs in stops)
    return WriteProposal(draft, outcome, _OVERHEAD + 16 * len(everywhere) + nbytes)


def create_group(group: str, start: int, outcome: Outcome) -> WriteProposal:
    """Build a proposal that creates a consumer group, unless it already exists.

    `start` is the group's first event, as an index in delivery order.
    """

    def draft(staging: Staging) -> Draft | None:
        return None if staging.has_group(group) else _group_draft(staging, group, start)

    return WriteProposal(draft, outcome, _OVERHEAD + len(group))


def reset_group(group: str, start: int, outcome: Outcome) -> WriteProposal:
    """Build a proposal that moves a consumer group's cursor to `start`.

    This is the only way to move a cursor backwards (guarantee I7).
    """

    def draft(staging: Staging) -> Draft | None:
        return _group_draft(staging, group, start)

    return WriteProposal(draft, outcome, _OVERHEAD + len(group))


def end_group(group: str, outcome: Outcome) -> WriteProposal:
    """Build a proposal that deletes a consumer group, if it exists."""

    def draft(staging: Staging) -> Draft | None:
        return _group_draft(staging, group, records.ENDED) if staging.has_group(group) else None

    return WriteProposal(draft, outcome, _OVERHEAD + len(group))


def begin_epoch(node_id: str, epoch: int, outcome: Outcome) -> WriteProposal:
    """Build a proposal for the record that starts a leader epoch."""

    def draft(staging: Staging) -> Draft:
        staging.epoch = epoch
        return records.epoch_start(node_id, staging.now_ms, epoch)

    return WriteProposal(draft, outcome, _OVERHEAD + len(node_id))


def _group_draft(staging: Staging, group: str, start: int) -> Draft:
    """Stage a group's creation or reset, and build its GROUP record. `ENDED` deletes the group."""
    staging.groups[group] = start != records.ENDED
    if start != records.ENDED:
        start = max(start, staging.state.first_position)
    now_ms = staging.now_ms + staging.state.times.offset_ms
    log_ms = staging.state.applied_ms
    # Log time identifies a group's incarnation, so advance it even if the clock is behind.
    since_ms = now_ms if now_ms >= log_ms else log_ms + 1
    used_ms = staging.state.groups.used_ms(group)
    if start != records.ENDED and since_ms <= used_ms < since_ms + _INCARNATION_LEAD_MS:
        since_ms = used_ms + 1
    return records.group(group, start, since_ms, staging.epoch)


def _stamped(batch: EventBatch, now_ms: int) -> EventBatch:
    """Replace the placeholder due time NOW in a batch with the actual time `now_ms`."""
    due = np.frombuffer(batch.due, np.int64)
    return batch.with_due(np.where(due == NOW, now_ms, due).tobytes())


def _text(message_id: bytes) -> str:
    return message_id.decode(errors="replace")
