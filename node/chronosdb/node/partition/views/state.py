"""A partition as a deterministic state machine over its log.

The state changes only by applying log records, so it can always be rebuilt from the log. A
checkpoint atomically saves the state and the LSN applied so far. Recovery replays the log from that
LSN, or from the first record if the checkpoint is unusable.
"""

import logging
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Final

import msgspec
import numpy as np

from chronosdb.node.partition.index.event_index import EventIndex
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.erased import flagged
from chronosdb.node.partition.stored.hiding import Hidden, read_hidden
from chronosdb.node.partition.stored.kept_index import KeptIndex
from chronosdb.node.partition.stored.log_time import LogTime
from chronosdb.node.partition.stored.reader import Fired, Stored, decode, first_since
from chronosdb.node.partition.stored.records import Kind, SettleReason
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views import checkpoint_chain, erasures
from chronosdb.node.partition.views.bulk_apply import Bulk, steps
from chronosdb.node.partition.views.dedup import DedupIndex
from chronosdb.node.partition.views.dedup_expiry import DedupExpiry, Place
from chronosdb.node.partition.views.epochs import EpochHistory, EpochStart
from chronosdb.node.partition.views.groups import Groups
from chronosdb.node.partition.views.hidden import HiddenEvents
from chronosdb.node.partition.views.key_index import KeyIndex
from chronosdb.node.partition.views.log_age import LogAge
from chronosdb.node.partition.views.old_events import OldEvents
from chronosdb.node.partition.views.outbox import EffectOutbox
from chronosdb.node.partition.views.outcomes import Outcomes
from chronosdb.node.partition.views.producers import Producers
from chronosdb.node.partition.views.rebuild import Rebuild
from chronosdb.node.partition.views.recent_ends import RecentEnds
from chronosdb.node.partition.views.stored_results import StoredResults
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.node.partition.views.timers import Timers
from chronosdb.node.runtime.disk.disk_watch import DiskWatch
from chronosdb.node.runtime.disk.loop_reads import CURRENT
from chronosdb.sched import CorruptStateError
from chronosdb.wal import CorruptRecord, KeyValue, Log, OutOfRange, Record

logger = logging.getLogger(__name__)

_META_KEY: Final = b"meta"
_EXPIRED_KEY: Final = b"forgotten"
_OUTBOX: Final = b"outbox"
_AROUND_OUTBOX: Final = _OUTBOX[:-1], _OUTBOX + b"\0"
_RESULTS: Final = b"receipt:"
_TIMERS: Final = b"timer:"
_GROUP_KINDS: Final = frozenset(
    {Kind.SETTLE, Kind.RETRY, Kind.RERUN, Kind.ROSTER, Kind.LOANS, Kind.GROUP, Kind.GROUPS}
)
#: On hot paths, a global is cheaper to look up than an attribute of the enum.
_CARRY: Final = Kind.CARRY
_FIRE: Final = Kind.FIRE
_PUBLISH: Final = Kind.PUBLISH
#: The reasons for which a job ends. With the others, it never was one of its group's.
_ENDS: Final = frozenset(SettleReason) - {SettleReason.PURGED, SettleReason.MOVED}
_SAVE_EVERY: Final = 16 * 1024 * 1024
_STEP_BYTES: Final = 256 * 1024
#: Increment when the layout of the views changes; views of other versions are rebuilt.
_VIEWS_VERSION: Final = 13
#: Obsolete keys are deleted in batches, because a batch holds about 100 bytes per key in memory.
_DELETES_PER_BATCH: Final = 10_000
#: An unfinished event is indexed this long before it leaves the dedup window.
_INDEX_AHEAD_MS: Final = 3_600_000


class _Meta(msgspec.Struct, frozen=True, array_like=True):
    """The header of a checkpoint: which log it belongs to, and how much of that log it reflects.

    The headers of every version are read, because they are evidence of loss; see node/RECOVERY.md.
    """

    version: int
    log_id: bytes
    applied_lsn: int
    applied_ms: int
    epoch: int
    rewritten_lsn: int
    epoch_starts: list[EpochStart]
    #: How far the log's own files were synced. This can be below `applied_lsn`, because of the
    #: journal.
    durable_lsn: int = 0
    #: The first position whose outcomes are recorded. Unless it is 0, the checkpoint is rebuilt.
    outcomes_from: int | None = None
    deleted_below: int = 0
    #: How far the log was durable, with the journal's help. Old checkpoints lack it.
    synced_lsn: int | None = None
    #: When the partition next has something to do, or None if never. It only orders a start.
    next_work_ms: int | None = 0


_decode_meta: Final = msgspec.msgpack.Decoder(_Meta).decode
_decode_place: Final = msgspec.msgpack.Decoder(Place).decode


class PartitionState:
    """A partition's state, computed from its log up to `applied_lsn`."""

    # With 30 attributes or more, each instance would get a slow dict of its own.
    __slots__ = (
        "__weakref__",
        "_applied_offset",
        "_dedup_expiry",
        "_dedup_memory",
        "_log",
        "_log_id",
        "_rebuild",
        "_store",
        "_swept_lsn",
        "_views",
        "_watch",
        "_window_ms",
        "age",
        "applied_lsn",
        "applied_ms",
        "carried",
        "dedup",
        "deleted_below",
        "ends",
        "epoch",
        "epochs",
        "erasures",
        "groups",
        "hidden",
        "index",
        "is_rebuilt",
        "kept",
        "keys",
        "old",
        "outbox",
        "outcomes",
        "producers",
        "rescheduled_lsn",
        "results",
        "retention_ms",
        "rewritten_lsn",
        "saved_lsn",
        "timers",
        "times",
        "trimmed_position",
    )

    def __init__(
        self,
        log: Log,
        log_id: bytes,
        store: KeyValue,
        now_ms: int,
        memory: TimerMemory | None = None,
        *,
        watch: DiskWatch | None = None,
    ) -> None:
        #: `Clock.retention_ms` at the last `observe_time`. Deleting ids assumes no later time.
        self.retention_ms = 2**63
        #: The log's start when a checkpoint last dropped the due times of deleted events.
        self._swept_lsn = 0
        self._log = log
        self._log_id = log_id
        self._store = store
        self._watch = watch or DiskWatch()
        memory = memory or TimerMemory()
        self._dedup_memory = memory.dedup
        #: Each view with the prefix of its keys. A view may need earlier ones when it loads.
        self._views: list[tuple[bytes, View]] = []
        add = self._add_view
        reserve = partial(memory.dedup.reserve, log_id)
        self.timers = timers = add(_TIMERS, lambda rows: Timers(rows, now_ms, memory))
        is_stored = partial(PartitionState.is_stored, weakref.proxy(self))
        self.hidden = hidden = add(b"moved", HiddenEvents)
        sources = lambda: timers.pending, reserve, is_stored, lambda: hidden.offsets
        self.dedup = add(b"", lambda rows: DedupIndex(rows, *sources))
        self.results = add(_RESULTS, StoredResults)
        self.groups = add(b"group:", lambda rows: Groups(rows, hidden))
        self.ends = add(b"ends:", lambda rows: RecentEnds(rows, lambda: log.start_lsn))
        self.outbox = add(_OUTBOX, EffectOutbox)
        self.producers = add(b"producers", lambda rows: Producers(rows, log, self.outbox))
        self.outcomes = add(b"outcome:", lambda rows: Outcomes(rows, lambda: log.next_position))
        self.carried = add(b"carried:", lambda rows: CarryIndex(rows, log))
        self.kept = add(b"kept", lambda rows: KeptIndex(rows, log))
        self.erasures = add(erasures.PREFIX, erasures.Erasures)
        self.keys = add(b"key:", lambda rows: KeyIndex(rows, log))
        self.age = add(b"age", LogAge)
        self.times = add(b"clock", LogTime)
        #: Kept in files beside the log, and so part of no checkpoint.
        self.index = EventIndex(log, lambda: hidden.offsets)
        self.old = add(b"old:", self._old_events)
        self._dedup_expiry = DedupExpiry(log, self.results)
        self.epoch = 0
        #: Leader epochs up to `applied_lsn`.
        self.epochs = EpochHistory()
        #: Time of the last record applied.
        self.applied_ms = 0
        #: Invariant: the views are a function of exactly the records below this.
        self.applied_lsn = 0
        #: The offset of the next event after `applied_lsn`; None until a record has been applied.
        self._applied_offset: int | None = None
        #: The end of the last GROUPS record. The live state of all segments that are deleted, or
        #: about to be, was rewritten before this LSN.
        self.rewritten_lsn = 0
        #: No event was rescheduled by a record that ends after this.
        self.rescheduled_lsn = 0
        #: The lsn that the last checkpoint in the store has applied.
        self.saved_lsn = 0
        #: Whether `recover` had to begin with the first record.
        self.is_rebuilt = False
        self._rebuild: Rebuild | None = None
        #: No ids expire until `slide_window` sets this.
        self._window_ms: int | None = None
        #: The FIRE records of lower positions are deleted, or may be at any time. It never decreases.
        self.trimmed_position = log.segments()[0].start.position
        #: No group may start below this position, which the last START record gave. Lower positions
        #: may still be in the log.
        self.deleted_below = 0

    def _add_view[V: View](self, prefix: bytes, create: Callable[[KeyValue], V]) -> V:
        """Create a view on its own namespace of the store, and include it in checkpoints."""
        view = create(self._store.namespaced(prefix))
        self._views.append((prefix, view))
        return view

    @property
    def first_position(self) -> int:
        """The earliest position at which a group can start."""
        return max(self.kept.first if self.kept else self.trimmed_position, self.deleted_below)

    def apply(
        self,
        record: Record,
        value: Stored | Fired | None = None,
        ids: Mapping[bytes, int] | None = None,
    ) -> None:
        """Apply the next log record to the partition's state.

        The optional arguments avoid repeated decoding. `value` is the decoded record. `ids` maps
        its message ids to event offsets.
        """
        assert self.applied_lsn <= record.lsn, (self.applied_lsn, record.lsn)
        if record.epoch > self.epoch:
            self.epoch = record.epoch
            self.epochs.note(record.epoch, record.lsn)
        self._apply_body(record, value, ids)
        self.applied_lsn = record.next_lsn
        if record.offsets or record.kind == _CARRY:
            self.index.grow(self.applied_lsn)
        self.applied_ms = record.ts_ms
        self._applied_offset = record.offset + record.offsets

    def apply_all(self, step: Sequence[Record]) -> None:
        """Apply the next records. For small ones, this is several times as quick as `apply`."""
        first = 0
        while first < len(step):
            bulk = Bulk(self.timers, self.dedup, self.groups, self.keys, self.ends)
            alone = bulk.gather(step, first, self.epoch)
            if alone > first:
                bulk.apply()
                self.applied_lsn = step[alone].lsn
            if bulk.last_publish is not None:
                self.index.grow(bulk.last_publish.next_lsn)
            self.apply(step[alone])
            first = alone + 1
        if self._rebuild is not None:
            self._rebuild.log(self.applied_lsn)

    @property
    def rebuilt_percent(self) -> int | None:
        """The progress of a long rebuild of the views, or None if there is none."""
        if self._rebuild is None:
            return None
        return self._rebuild.percent(self.applied_lsn, self._log.end_lsn)

    def _apply_body(
        self, record: Record, value: Stored | Fired | None, ids: Mapping[bytes, int] | None
    ) -> None:
        """Pass a record, or one part of an ATOMIC record, to the views that it changes."""
        if record.kind == _FIRE:
            due = value.due if isinstance(value, Fired) else records.read_due(record)
            self.timers.fire(due)
            self.dedup.add_fired(due.offsets, record)
        elif record.kind == _PUBLISH:
            self._apply_publish(record, value or decode(record), ids)
        elif record.kind in _GROUP_KINDS:
            self._apply_to_groups(record)
        elif record.kind == _CARRY:
            self._apply_carry(Carry(record))
        elif record.kind == Kind.CLOCK:
            self.times.apply(record)
        elif record.kind == Kind.HIDE:
            self._hide(read_hidden(record))
        elif record.kind == Kind.KEEP:
            self.kept.apply(record)
        elif record.kind == Kind.ATOMIC:
            self._apply_parts(record, value, ids)
        else:
            self._apply_change(record)

    def _apply_parts(
        self, record: Record, value: Stored | Fired | None, ids: Mapping[bytes, int] | None
    ) -> None:
        for part in records.parts(record):
            if part.kind == Kind.FAILURE:  # Its mark must lead to a record that can be read.
                self._apply_note(part, record)
            else:
                self._apply_body(part, value, ids)

    def _apply_note(self, part: Record, record: Record) -> None:
        """Apply a FAILURE record, which is `record` or a part of it."""
        note = records.read_failure(part)
        self.outcomes.fail(note, record, self.trimmed_position)
        if note.outcome:  # A job that was acked early ends only now.
            self.ends.note(note.group, note.runs, record)

    def _apply_to_groups(self, record: Record) -> None:
        """Apply a log record that changes the state of consumer groups.

        Acks and retries for an unknown group are skipped. They occur if retention has deleted the
        record that created the group. A snapshot later in the log restores that group.
        """
        match record.kind:
            case Kind.SETTLE:
                body = records.read_settle(record)
                if body.reason and body.reason != SettleReason.MOVED:
                    group = self.groups.get(body.group)
                    self.outcomes.settle(body, record, self.trimmed_position, group)
                if body.reason in _ENDS:
                    self.ends.note(body.group, body.runs, record)
                self.groups.settle(body)
            case Kind.RETRY:
                self.groups.retry(records.read_retries(record))
            case Kind.RERUN:
                reruns = records.read_retries(record)
                self.groups.rerun(reruns)
                self.outcomes.rerun(reruns, record.lsn, self.trimmed_position)
                self.old.note_reruns(position for position, *_ in reruns.rows)
            case Kind.ROSTER:
                self.groups.change_roster(records.read_roster(record))
            case Kind.LOANS:
                self.groups.change_loans(records.read_loans(record))
            case Kind.GROUP:
                change = records.read_group(record)
                self.outcomes.begin_group(change, record.lsn, self.groups.get(change.group))
                self.groups.apply(change, record.ts_ms)
                self.ends.forget(change.group)
            case Kind.GROUPS:
                self.groups.restore(records.read_groups(record))
                self.rewritten_lsn = record.next_lsn

    def _apply_change(self, record: Record) -> None:
        """Apply a record of one of the less frequent kinds, or raise UnknownRecord."""
        match record.kind:
            case Kind.CANCEL:
                offsets = records.read_cancel(record)
                self.timers.cancel(offsets)
                self.dedup.endings.add(offsets, record)
            case Kind.MOVE:
                self.timers.move(records.read_due(record))
                self.rescheduled_lsn = record.next_lsn
            case Kind.ERASE:
                self.outbox.erase(self.erasures.apply(record))
                self.index.on_change()
            case Kind.RESULT:
                stored = records.read_result(record)
                self.results.add(stored.result_id, stored.result)
            case Kind.ENQUEUE | Kind.RECEIVED | Kind.RELAYED | Kind.PRODUCERS | Kind.HOLD:
                self._apply_to_transactions(record)
            case Kind.FAILURE:
                self._apply_note(record, record)
            case Kind.WITHDRAW | Kind.ATTEMPTS:
                self.outcomes.apply(record, self.trimmed_position)
            case Kind.START:
                self.deleted_below = max(self.deleted_below, records.read_log_start(record))
            case Kind.EPOCH | Kind.SEAL:
                pass
            case _:
                raise UnknownRecord(record)

    def _hide(self, hidden: Hidden) -> None:
        """Give up the events that a split has moved to other partitions."""
        self.groups.hide_loans(hidden.positions)
        self.hidden.add(hidden, self.timers.give_up(hidden.offsets))
        self.erasures.add_all(hidden.offsets)
        self.index.on_change()
        for group in self.groups.values() if hidden.positions else ():
            group.step_over(self.hidden.visible)
        if hidden.positions and self.outcomes.early:
            self.outcomes.step_over(self.hidden.visible)

    def _apply_to_transactions(self, record: Record) -> None:
        if record.kind in {Kind.PRODUCERS, Kind.HOLD}:
            self.producers.apply(record, self.applied_lsn)
        else:
            self.outbox.apply(record)

    def _apply_carry(self, carry: Carry) -> None:
        """Apply a CARRY record, which holds events copied out of expired segments.

        The events' new location is indexed. When the state is being rebuilt from the log, pending
        events also get their timers back, and all events their message ids.
        """
        self.carried.add(carry)
        if any(carry.batch.key_len):
            self.keys.note(carry.start, carry.stop, carry.batch)
        if carry.batch.has_targeted and (rows := flagged(carry.batch)):
            self.erasures.add(carry.offsets[rows])
        if not carry.pending.all():
            self._restore_ended(carry)
        offsets = carry.offsets[carry.pending]
        known = self.timers.pending.filter(offsets)
        if known is None:
            return
        new = np.flatnonzero(carry.pending)[~known]
        ids = carry.batch.ids()
        self.dedup.add({ids[i]: int(carry.offsets[i]) for i in new.tolist()})
        published = np.frombuffer(carry.batch.due, np.int64)
        self.timers.restore(Due(carry.due_ms[new], carry.offsets[new]), published[new])

    def _restore_ended(self, carry: Carry) -> None:
        """Restore the ids, cancellations and last due times of carried events that have ended."""
        offsets = carry.offsets
        ids = carry.batch.ids()
        self.timers.keep_cancelled(carry.start, offsets[carry.cancelled])
        # Only events whose PUBLISH record is deleted need this. The others are known from that
        # record.
        orphans = ~carry.pending & (offsets < self._log.start_offset)
        self.dedup.restore({ids[i]: int(offsets[i]) for i in np.flatnonzero(orphans).tolist()})
        moved = orphans & (carry.due_ms != np.frombuffer(carry.batch.due, np.int64))
        self.timers.restore_ended(Due(carry.due_ms[moved], offsets[moved]))

    def may_show(self, offset: int) -> bool:
        """Tell whether the event at `offset` may be read or matched: it was not erased or moved."""
        return offset not in self.erasures.offsets

    def is_stored(self, offset: int) -> bool:
        """Tell whether retention has kept the event at `offset`."""
        return offset >= self._log.start_offset or self.carried.find(offset) is not None

    def recover(
        self, committed_lsn: int | None = None, save_every: int = _SAVE_EVERY, *, name: str = ""
    ) -> int:
        """Load the last checkpoint, replay the log, and return the number of records applied.

        If `committed_lsn` is given, the replay stops there, because uncommitted records may yet be
        truncated. To limit memory use, a checkpoint is written after every `save_every` bytes.
        """
        try:
            loaded = self._load()
        except (CorruptStateError, msgspec.MsgspecError) as error:
            logger.warning(
                "unusable checkpoint; rebuilding the partition state from its log: %s", error
            )
            loaded = False
        self.is_rebuilt = not loaded
        if not loaded:
            self._reset()
        end_lsn = self._log.end_lsn if committed_lsn is None else committed_lsn
        count = 0
        unsaved_lsn = self.applied_lsn
        if self.applied_lsn < self._log.end_lsn:
            self._rebuild = Rebuild(name, self.applied_lsn, self._log.end_lsn)
        scan = self._log.scan(self.applied_lsn, max(end_lsn, self.applied_lsn))
        for step in steps(scan, min(save_every, _STEP_BYTES)):
            self.apply_all(step)
            count += len(step)
            if self.applied_lsn - unsaved_lsn >= save_every and self._log.has_space():
                unsaved_lsn = self.applied_lsn
                self.save()
        self.timers.place()
        self.timers.fill()
        self.index.load(self.applied_lsn)
        self._log.release_files()
        return count

    def save(self) -> None:
        """Write a checkpoint synchronously. Only safe while no other thread uses the state."""
        self.timers.place()
        checkpoint = self.begin_checkpoint()
        checkpoint.write()
        self.end_checkpoint(checkpoint)

    @property
    def dedup_expired_lsn(self) -> int:
        """The LSN up to which expired message ids have been deleted or are being deleted."""
        return self._dedup_expiry.reached.lsn

    @property
    def forgotten_lsn(self) -> int:
        """The LSN before which the dedup index may no longer know the events that fired."""
        return min(max(self.dedup_expired_lsn, self.dedup.endings.furthest_lsn), self.applied_lsn)

    @property
    def has_chores(self) -> bool:
        """Whether a view needs another checkpoint even if nothing is written."""
        return self.old.has_work or self.timers.index.has_work

    def _old_events(self, rows: KeyValue) -> OldEvents:
        return OldEvents(
            rows, self.groups, self.index, self.carried, self.ends, outcomes=self.outcomes
        )

    def drop_old_outboxes(self) -> None:
        """Compact the outbox's rows, so that relayed effects leave the files. Blocking I/O."""
        if self.outbox.is_used:
            self._store.compact(*_AROUND_OUTBOX)

    def has_excess_ids(self) -> bool:
        """Tell whether a checkpoint must free unsaved ids to keep the node within its budget."""
        return self._dedup_memory.must_save(self._log_id, self.dedup.unsaved)

    def observe_time(self, now_ms: int, retention_ms: int, monotonic_ms: int) -> None:
        """Pass the current clocks to the tracker of record age, which the dedup window uses."""
        offset = self._applied_offset
        applied = None if offset is None else Place(self.applied_lsn, offset)
        self.age.observe(now_ms, monotonic_ms, self.times.peak_ms(self.applied_ms), applied)
        self.retention_ms = retention_ms

    @property
    def applied_clock_ms(self) -> int:
        """The time of the last record applied, converted from log time to the node's clock."""
        return self.applied_ms - self.times.offset_ms

    def window_at(self, clock_ms: int, window_ms: int) -> Place:
        """Return the point in the log where a dedup window that ends at `clock_ms` begins.

        Finding the point reads the log, and so may raise ReadNeeded inside an attempt. The next
        attempt then reuses that result, although its `clock_ms` is later. Otherwise every attempt
        could need a new read. An earlier start is safe, because it only keeps more ids.
        """
        since_ms = self.times.before(self.age.credible(clock_ms) - window_ms)
        reads = CURRENT.reads
        kept: dict[int, tuple[int, Place]] = {} if reads is None else reads.setdefault(self, {})

        def is_missing() -> bool:
            return window_ms not in kept or kept[window_ms][0] > since_ms

        def read() -> None:
            if is_missing():  # Another read may have found it while this one waited for its turn.
                end = Place(self._log.end_lsn, self._log.next_offset)
                first = first_since(self._log, since_ms)
                kept[window_ms] = since_ms, end if first is None else Place(first.lsn, first.offset)

        if reads is None:
            read()
        elif is_missing():
            self._watch.read(read)
        return max(kept[window_ms][1], self.age.older_than(window_ms))

    def known_from(self, window_lsn: int) -> int:
        """Return the LSN from which on lookups find fired events by their ids. May raise ReadNeeded.

        That is the start of the dedup window, unless an earlier event has ended inside the window.
        """
        is_passing = window_lsn > self._log.start_lsn
        self.old.window_lsn = window_lsn
        held = self.old.ended_from if is_passing else None
        if held is None:
            return window_lsn

        def read() -> None:
            try:
                self.ends.oldest = held, self._log.at_position(held).lsn
            except OutOfRange, CorruptRecord:
                self.ends.oldest = held, self._log.start_lsn

        # As in `window_at`, a further attempt reads nothing, even if an older job has ended since.
        if (reads := CURRENT.reads) is None and self.ends.oldest[0] != held:
            read()
        elif reads is not None and self.ends.oldest[0] != held and not reads.get(self.ends):
            reads[self.ends] = True
            self._watch.read(read)
        position, lsn = self.ends.oldest
        return min(window_lsn, lsn if position <= held else self._log.start_lsn)

    def find_lingering(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        """Do as `DedupIndex.find_lingering`, also for the ends since the window has last moved."""
        if ids:
            self.dedup.lingering.slide(self.known_from(self.old.window_lsn))
        return self.dedup.find_lingering(ids)

    def slide_window(self, clock_ms: int, window_ms: int) -> None:
        """Move the dedup window so that it ends at `clock_ms`.

        Message ids from before the window can be reused, unless their events are still pending. The
        ids are not deleted here, because the clock may still step back. A later checkpoint deletes
        them.
        """
        self._window_ms = window_ms
        window = self.window_at(clock_ms, window_ms)
        self.dedup.floor = window.offset
        self._slide_endings(window.lsn)
        self._log.release_files()

    def _slide_endings(self, window_lsn: int) -> None:
        self.dedup.endings.slide(window_lsn)
        self.dedup.lingering.slide(self.known_from(window_lsn))

    def prepare_checkpoint(self) -> Place:
        """Make the reads that a checkpoint needs, and return the start of its dedup window."""
        window = Place(0, 0)
        if self._window_ms is not None:
            # Use applied records only: another leader may truncate the rest.
            window = self.window_at(min(self.applied_clock_ms, self.retention_ms), self._window_ms)
        self._plan_old_events(window)
        self._slide_endings(window.lsn)
        return window

    def _plan_old_events(self, window: Place) -> None:
        """Have the checkpoint index the unfinished events that will soon leave the dedup window."""
        lsn = max(window.lsn, self.forgotten_lsn)
        if not self.old.may_precede(lsn):
            self.old.plan(0)
            return
        if self._window_ms is not None:
            shorter_ms = self._window_ms - min(self._window_ms // 2, _INDEX_AHEAD_MS)
            lsn = max(lsn, self.window_at(self.applied_clock_ms, shorter_ms).lsn)
        reads = CURRENT.reads
        kept: list[int] = [] if reads is None else reads.setdefault(self.old, [])

        def read() -> None:
            kept.append(self.old.position_at(min(lsn, self.applied_lsn)))

        if reads is None:
            read()
        elif not kept:
            self._watch.read(read)
        self.old.plan(kept[0])

    def _next_work_ms(self) -> int | None:
        end = self._log.next_position
        has_backlog = any(group.cursor.low < end for group in self.groups.values())
        return 0 if has_backlog or self.outbox.queues else self.timers.next_wakeup_ms()

    def begin_checkpoint(self, prepared: Place | None = None) -> Checkpoint:
        """Take a consistent snapshot of the partition's state, for another thread to write.

        This reads nothing if it directly follows `prepare_checkpoint`, and is given its result.
        """
        window = prepared or self.prepare_checkpoint()
        forgotten = self._dedup_expiry.begin_checkpoint(window)
        reached = self._dedup_expiry.reached
        self.epochs.begin_at(self._log.start_lsn)
        first = self._log.segments()[0].start.position
        cut = Cut(self.applied_lsn, first, reached.offset, window.lsn, self.old.is_behind)
        changes = [(prefix, view.begin_checkpoint(cut)) for prefix, view in self._views]
        meta = _Meta(
            _VIEWS_VERSION,
            self._log_id,
            self.applied_lsn,
            self.applied_ms,
            self.epoch,
            self.rewritten_lsn,
            list(self.epochs.epoch_starts),
            min(self.applied_lsn, self._log.flushed_lsn),
            0,
            self.deleted_below,
            min(self.applied_lsn, self._log.synced_lsn),
            self._next_work_ms(),
        )
        changes.append((_META_KEY, Changes([(b"", msgspec.msgpack.encode(meta))])))
        forgotten = map(_RESULTS.__add__, forgotten)
        if self._swept_lsn < self._log.start_lsn:  # Only then can events have been deleted.
            self._swept_lsn = self._log.start_lsn
            unused = self.timers.unused_dues(self._log.start_offset, self.is_stored)
            forgotten = chain(forgotten, map(_TIMERS.__add__, unused))
        return Checkpoint(
            self._store, changes, forgotten, reached, cut.lsn, self.dedup.load_filters
        )

    def end_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Mark a checkpoint as saved, and free the in-memory copies of the data that it wrote."""
        for _, view in self._views:
            view.end_checkpoint()
        self._dedup_memory.must_save(self._log_id, self.dedup.unsaved)
        self.saved_lsn = checkpoint.applied_lsn
        self._log.release_files()

    def _apply_publish(
        self, record: Record, value: Stored | Fired, ids: Mapping[bytes, int] | None
    ) -> None:
        assert isinstance(value, Stored)
        self.dedup.add(value.ids() if ids is None else ids)
        if value.batch.has_targeted:
            self.outcomes.copied_end = record.position
        if any(value.batch.key_len):
            self.keys.note(self.applied_lsn, record.next_lsn, value.batch)
            # Its ERASE record may be missing, as in a backup that ends before it.
            if value.batch.has_targeted and (rows := flagged(value.batch)):
                self.erasures.add(value.start + np.array(rows))
        self.timers.publish(np.frombuffer(value.batch.due, np.int64), value.start)

    def _load(self) -> bool:
        """Load the last checkpoint. Return False if it is missing or does not match this log."""
        meta = saved_meta(self._store)
        if meta is None or meta.log_id != self._log_id:
            return False
        if meta.version != _VIEWS_VERSION or meta.outcomes_from != 0:
            return False
        if not self._log.start_lsn <= meta.applied_lsn <= self._log.end_lsn:
            # `OpenPartition` reports a log that ends too early; see node/RECOVERY.md.
            return False
        checkpoint_chain.verify(self._store)
        self.applied_lsn = self.saved_lsn = meta.applied_lsn
        self.rescheduled_lsn = meta.applied_lsn
        self.epoch = meta.epoch
        self.rewritten_lsn = meta.rewritten_lsn
        self.deleted_below = meta.deleted_below
        self.epochs = EpochHistory(meta.epoch_starts)
        self.applied_ms = meta.applied_ms
        forgotten = self._store.get(_EXPIRED_KEY)
        self._dedup_expiry.begin_at(Place(0, 0) if forgotten is None else _decode_place(forgotten))
        for _, view in self._views:
            view.load(meta.applied_lsn)
        return True

    def _reset(self) -> None:
        """Discard all state derived from the log, in memory and in the key-value store."""
        # First, so that a crash cannot leave half of the rows looking like a checkpoint.
        discard_checkpoint(self._store)
        self._store.delete_range(b"", b"\xff")
        for _, view in self._views:
            view.clear()
        self.epochs.clear()
        # Pending events of deleted segments are restored from CARRY records.
        start = self._log.segments()[0].start
        self.epoch = self.rewritten_lsn = self.saved_lsn = self.deleted_below = 0
        self.applied_lsn = start.lsn
        self.applied_ms = start.ts_ms
        self._dedup_expiry.begin_at(Place(0, 0))


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A snapshot of the partition's state at `applied_lsn`, ready to be written."""

    store: KeyValue
    #: Each view's changes, with the prefix of its keys.
    changes: Sequence[tuple[bytes, Changes]]
    #: Keys to delete after the atomic write: unused due times, and the stored results before `reached`.
    #: `reached` is saved only after them, so that a crash in between has those stored results found
    #: again.
    forgotten: Iterator[bytes]
    reached: Place
    applied_lsn: int
    on_written: Callable[[], None]

    def write(self) -> None:
        """Write the checkpoint atomically, then delete obsolete keys. Does blocking I/O."""
        self.write_atomic_part()
        self.on_written()
        while keys := list(islice(self.forgotten, _DELETES_PER_BATCH)):
            self.store.write((), keys)
        self.store.write([(_EXPIRED_KEY, msgspec.msgpack.encode(self.reached))])
        for prefix, view in self.changes:
            for start, stop in view.stale:
                self.store.delete_range(prefix + start, prefix + stop)

    def write_atomic_part(self) -> None:
        """Write the views' changes atomically, which is all that recovery needs. Blocking I/O."""
        puts = ((prefix + key, value) for prefix, view in self.changes for key, value in view.puts)
        deletes = (prefix + key for prefix, view in self.changes for key in view.deletes)
        checkpoint_chain.write(self.store, puts, deletes)


class UnknownRecord(Exception):
    """The log holds a record of a kind that this version does not know."""

    def __init__(self, record: Record) -> None:
        super().__init__(
            f"record kind {record.kind} at lsn {record.lsn} was written by a newer ChronosDB;"
            " start that version on this data directory"
        )


def purge_outbox(store: KeyValue) -> None:
    """Remove a deleted replica's outbox, which holds payloads, from the files. Blocking I/O."""
    if store.get(_OUTBOX) is not None:
        store.write([(_OUTBOX, b"")], ())  # The row stays, so that a crash leads here again.
        store.compact(*_AROUND_OUTBOX)


def saved_meta(store: KeyValue) -> _Meta | None:
    """Return the last checkpoint's metadata, or None if it is missing or unreadable."""
    raw = store.get(_META_KEY)
    try:
        return None if raw is None else _decode_meta(raw)
    except msgspec.MsgspecError:
        return None


def durable_lsn(store: KeyValue, log_id: bytes) -> int:
    """Return the LSN up to which the log's own files were synced at the last checkpoint.

    Bad bytes below it are corruption, not a torn write.
    """
    meta = saved_meta(store)
    return meta.durable_lsn if meta is not None and meta.log_id == log_id else 0


def acknowledged_lsn(store: KeyValue, log_id: bytes, *, is_periodic: bool = False) -> int:
    """Return the LSN up to which the log was durable at the last checkpoint, with the journal.

    Once the journal is replayed, a log that ends below it has lost acknowledged records.
    """
    meta = saved_meta(store)
    if meta is None or meta.log_id != log_id:
        return 0
    if meta.synced_lsn is not None:
        return meta.synced_lsn
    return 0 if is_periodic else meta.applied_lsn


def discard_checkpoint(store: KeyValue) -> None:
    """Have the next recovery rebuild a partition's views from its log."""
    if store.get(_META_KEY) is not None:
        store.write((), [_META_KEY])
