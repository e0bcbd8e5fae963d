"""A partition's timers: the pending offsets, and the timing wheel that fires them.

All timers are indexed by due time, mostly on disk (`timer_index.py`). The wheel holds as many of the
earliest as its memory allows, up to a place called the *horizon*, and loads more as it drains. The
horizon is a due time and an offset, so the timers of one millisecond can load in parts.

A cancelled or rescheduled timer stays in the wheel, and on disk until it is pruned. It is skipped
when it comes due: `pending` and `rescheduled` are authoritative.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import accumulate, chain
from typing import Final

import msgspec
import numpy as np

from chronosdb.node.partition.stored.due import (
    BEGINNING,
    BEGINNING_MS,
    NEVER,
    NEVER_MS,
    NOTHING,
    Due,
    Int64s,
    Mark,
    joined,
)
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views.due_counts import DueCounts
from chronosdb.node.partition.views.timer_index import Live, Portion, TimerIndex, TimerRange
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.sched import CorruptStateError, PendingSet, Wheel
from chronosdb.wal import KeyValue

#: Timers processed per step: a millisecond or two of work.
_STEP: Final = 8192
#: A partition begins to serve with this many timers in its wheel. The loader adds the others.
_FIRST_STEP: Final = 256
#: A count checks this many timers at a time for outdated ones, or one bucket of up to that many.
_CHECKED: Final = 16_384
_CHECKED_MAX: Final = 131_072
_PENDING_KEY: Final = b"pending"
_CANCELLED_KEY: Final = b"cancelled"
_RESCHEDULED_KEY: Final = b"moved"
_KEPT_KEY: Final = b"kept"
_ENDED: Final = b"over:"

_decode_rescheduled: Final = msgspec.msgpack.Decoder(dict[int, int]).decode
_decode_kept: Final = msgspec.msgpack.Decoder(dict[int, bytes]).decode


class Timers(View):
    """Pending offsets and their due times.

    `pending` holds exactly the events published but neither fired nor cancelled (guarantee I13).
    """

    def __init__(self, store: KeyValue, now_ms: int, memory: TimerMemory) -> None:
        self._store = store
        self._started_ms = now_ms
        self._memory = memory
        #: During an audit: the offsets whose timer has not been seen yet.
        self._unconfirmed = PendingSet()
        #: When `expire` last took all due timers, or when this node began to lead. A timer with an
        #: earlier due time was already overdue when it arrived, so its lateness is not the node's.
        self.caught_up_ms = now_ms
        #: Since when the timers of the last `expire` had waited to be fired, for measuring
        #: lateness. If all were overdue on arrival, this is the time of that call.
        self.waiting_since_ms = now_ms
        self._empty()

    def _empty(self) -> None:
        self.pending = PendingSet()
        self.cancelled = PendingSet()
        #: The cancelled events that each CARRY record holds, by its LSN.
        self._kept: dict[int, PendingSet] = {}
        self.counts = DueCounts(self._store)
        #: Rescheduled events that are still pending, and when they are due now.
        self.rescheduled: dict[int, int] = {}
        #: Last due times of rescheduled events that have ended, until a checkpoint saves them.
        self._ended: dict[int, int] = {}
        self._saving_ended: dict[int, int] = {}
        #: Invariant: holds every placed, pending timer before the horizon. Those timers are
        #: also in `index`.
        self.wheel = Wheel(self._started_ms, slots=self._memory.wheel_size)
        #: None means that every pending timer is in the wheel.
        self.horizon_ms: int | None = None
        #: Of the timers that are due at `horizon_ms`, those below this offset are in the wheel.
        self._horizon_offset = 0
        #: Whether the wheel may hold the timer of a cancelled or rescheduled event.
        self._has_outdated = False
        self.index = TimerIndex(self._store)
        #: New timers since the last `place`. Most of a backlog fires at once, and never enters the
        #: wheel.
        self._incoming: list[Due] = []
        #: The earliest due time that left the wheel while its FIRE record is still being written.
        self._taken_ms: int | None = None

    def clear(self) -> None:
        """Clear all timers before a rebuild from the log, during which the wheel stays empty.

        Most timers of a long log have already fired, so they never need to enter the wheel.
        """
        self._empty()
        self._set_horizon(BEGINNING)

    def publish(self, due_ms: Int64s, first_offset: int) -> None:
        """Add pending events with consecutive offsets from `first_offset`."""
        stop = first_offset + len(due_ms)
        self.pending.add_range(first_offset, stop)
        due = Due(due_ms, np.arange(first_offset, stop, dtype=np.int64))
        self.counts.add(due)
        self._incoming.append(due)

    def restore(self, due: Due, published_due_ms: Int64s) -> None:
        """Recreate the timers of pending events that were copied out of expired segments."""
        self.pending.add_many(due.offsets)
        self.counts.add(due)
        self._incoming.append(due)
        moved = due.where(due.due_ms != published_due_ms)
        self.rescheduled.update(zip(moved.offsets.tolist(), moved.due_ms.tolist(), strict=True))

    def restore_ended(self, due: Due) -> None:
        """Restore the last due times of rescheduled events that were carried after they ended."""
        self._ended.update(zip(due.offsets.tolist(), due.due_ms.tolist(), strict=True))

    def keep_cancelled(self, lsn: int, offsets: Int64s) -> None:
        """Mark events as cancelled for as long as the CARRY record at `lsn` holds them."""
        if len(offsets):
            self.cancelled.add_many(offsets)
            self._kept.setdefault(lsn, PendingSet()).add_many(offsets)

    def forget_cancelled(self, cancels: PendingSet, start_lsn: int) -> None:
        """Forget the cancelled events that a log from `start_lsn` on no longer mentions.

        `cancels` holds the offsets of the deleted CANCEL records.
        """
        self.cancelled.discard_all(cancels)
        for lsn in [lsn for lsn in self._kept if lsn < start_lsn]:
            self.cancelled.discard_all(self._kept.pop(lsn))
        for offsets in self._kept.values():
            self.cancelled.add_all(offsets)

    def fire(self, due: Due) -> None:
        """Mark events as fired."""
        offsets = due.offsets
        self._taken_ms = None
        if self._end(offsets) == len(offsets):
            self.counts.remove(due)
        else:  # A rebuild does not know the events of deleted segments.
            self._uncount(offsets, self._ended)

    def cancel(self, offsets: Int64s) -> None:
        """Mark events as cancelled."""
        mask = self.pending.filter(offsets)
        self._uncount(offsets if mask is None else offsets[mask], self.rescheduled)
        self.index.outdated += self._end(offsets)
        self.cancelled.add_many(offsets)
        self._has_outdated = True

    def give_up(self, offsets: PendingSet) -> PendingSet:
        """Drop the timers of events that have left the partition. Return those that never fired."""
        pending = self.pending.copy()
        pending.keep_all(offsets)
        dropped = pending.to_array()
        self._uncount(dropped, self.rescheduled)
        self.pending.discard_all(pending)
        self.index.outdated += len(pending)
        self.rescheduled = {
            at: due_ms for at, due_ms in self.rescheduled.items() if at not in pending
        }
        if len(dropped):  # Loading the wheel anew leaves their timers out.
            self._unload(self.wheel.time_ms)
        unfired = self.cancelled.copy()
        unfired.keep_all(offsets)
        unfired.add_all(pending)
        return unfired

    def move(self, due: Due) -> None:
        """Reschedule pending events, skipping offsets that are not pending.

        Unknown offsets occur while rebuilding state from a log whose oldest segments were deleted.
        Skipping them is safe: a later copy of each such event has the new due time.
        """
        mask = self.pending.filter(due.offsets)
        if mask is not None:
            due = due.where(mask)
        self._uncount(due.offsets, self.rescheduled)
        self.counts.add_rescheduled(due.due_ms)
        self.index.outdated += due.size
        self._has_outdated = True
        self.rescheduled.update(zip(due.offsets.tolist(), due.due_ms.tolist(), strict=True))
        self._incoming.append(due)
        self._unconfirmed.discard_many(due.offsets)

    def due_of(self, offset: int) -> int | None:
        """Return a rescheduled event's latest due time, or None if it was never rescheduled."""
        return self.dues_of([offset]).get(offset)

    def dues_of(self, offsets: Sequence[int]) -> dict[int, int]:
        """Return the latest due time of each of `offsets` that was rescheduled, in few reads."""
        dues: dict[int, int] = {}
        for known in filter(None, (self._saving_ended, self._ended, self.rescheduled)):
            dues |= {offset: known[offset] for offset in offsets if offset in known}
        others = [offset for offset in offsets if offset not in dues]
        rows = self._store.get_many(_ENDED + offset.to_bytes(8, "big") for offset in others)
        for offset, raw in zip(others, rows, strict=True):
            if raw is not None:
                dues[offset] = int.from_bytes(raw, "little", signed=True)
        return dues

    def dues_between(self, start: int, stop: int) -> dict[int, int]:
        """Map the rescheduled events with offsets in [start, stop) to their latest due times."""
        rows = self._store.scan(_ENDED + start.to_bytes(8, "big"), _ENDED + stop.to_bytes(8, "big"))
        dues = {
            int.from_bytes(key[-8:], "big"): int.from_bytes(raw, "little", signed=True)
            for key, raw in rows
        }
        for known in filter(None, (self._saving_ended, self._ended, self.rescheduled)):
            dues |= {offset: known[offset] for offset in known.keys() & range(start, stop)}
        return dues

    def place(self) -> None:
        """Move buffered new timers into the due-time index and the timing wheel.

        Outdated timers are skipped. If the wheel grows too large, its latest timers are evicted.
        """
        for due in self._incoming:
            valid = self._valid(due)
            if len(valid.offsets):
                self.index.add(valid)
                self._insert(valid)
        self._incoming.clear()
        if len(self.wheel) > self._memory.share:
            self._evict()

    def _evict(self) -> None:
        """Drop the later half of the wheel's timers, except those that are due."""
        edge_ms = self.wheel.cut(self._memory.share // 2)
        if len(self.wheel) > self._memory.share and edge_ms - 1 > self.wheel.time_ms:
            edge_ms -= 1  # The earliest millisecond has too many. The loader brings back a part.
            self.wheel.evict(edge_ms)
        # Never raise the horizon here: later timers may not be loaded yet.
        self._set_horizon(min(self._horizon, (edge_ms, 0)))

    def expire(self, now_ms: int, limit: int) -> Due:
        """Take at most `limit` timers due at `now_ms` out of the wheel, in the order to fire them.

        The events stay pending until their FIRE record is applied. If that record cannot be
        written, the caller must return the timers with `put_back`. Due timers beyond the horizon
        are loaded first, which may raise ReadNeeded.
        """
        assert not self._incoming
        if now_ms < self.wheel.time_ms:
            self._keep_share(now_ms)
        self.waiting_since_ms = now_ms
        if (wakeup_ms := self.next_wakeup_ms()) is None or wakeup_ms > now_ms:
            self._taken_ms = None
            self.caught_up_ms = now_ms
            return NOTHING
        due = Due(*self.wheel.expire(now_ms, limit))
        if self.horizon_ms is not None:
            taken = [due]
            while self._is_past_horizon(now_ms) and (left := limit - sum(d.size for d in taken)):
                self._load_at_once(taken)
                taken.append(Due(*self.wheel.expire(now_ms, left)))
            due = joined(taken).ordered()
        before_ms = self.caught_up_ms
        count = len(due.offsets)
        if count < limit:
            self.caught_up_ms = now_ms
        if count:
            due = self._valid(due)
        self._taken_ms = first_ms = due.due_ms.item(0) if len(due.offsets) else None
        if first_ms is not None and due.due_ms.item(-1) > before_ms:
            self.waiting_since_ms = max(first_ms, before_ms)
        return due

    def put_back(self, due: Due) -> None:
        """Put due timers back into the wheel because their FIRE record could not be written."""
        self._taken_ms = None
        self.wheel.insert(due.due_ms, due.offsets)

    def sweep(self, now_ms: int) -> None:
        """Remove fired and cancelled timers from a follower's wheel.

        A follower never calls `expire`, so its wheel would keep them. This takes out all due
        timers, and puts back those whose events are still pending.
        """
        self._keep_share(now_ms)
        waiting: list[Due] = []
        while True:
            due = Due(*self.wheel.expire(now_ms, _STEP))
            waiting.append(self._valid(due))
            if due.size == _STEP:
                continue
            if sum(due.size for due in waiting) >= self._low_mark or not self._is_past_horizon(
                now_ms
            ):
                break
            self._load_at_once(waiting)
        for due in waiting:
            self.wheel.insert(due.due_ms, due.offsets)

    def next_wakeup_ms(self) -> int | None:
        """Return when to call `expire` next; never later than the next due time."""
        wakeup_ms = self.wheel.next_wakeup_ms()
        return self.horizon_ms if wakeup_ms is None else wakeup_ms

    def count_due(self, edges_ms: Sequence[int]) -> list[int]:
        """Count the pending events that are due between each two edges.

        The result ends before a bucket whose timers are not all in memory, or when enough timers
        have been checked for one step.
        """
        counts = self.wheel.count_due([edge for edge in edges_ms if (edge, 0) <= self._horizon])
        if not (self._has_outdated and any(counts)):
            return counts
        size = bisect_right(list(accumulate(counts)), _CHECKED) or int(counts[0] <= _CHECKED_MAX)
        if not (total := sum(counts[:size])):
            return counts[:size]
        due = self._valid(Due(*self.wheel.peek(edges_ms[0], edges_ms[size], total)))
        buckets = np.searchsorted(edges_ms, due.due_ms, side="right") - 1
        return list(np.bincount(buckets, minlength=size).tolist())

    def upcoming(self, start_ms: int, stop_ms: int, limit: int) -> Due:
        """Return about the `limit` earliest loaded timers due in [start_ms, stop_ms), unsorted."""
        due = Due(*self.wheel.peek(start_ms, stop_ms, limit))
        mask = self.pending.filter(due.offsets) if len(self.cancelled) else None
        return due if mask is None else due.where(mask)

    def listed(self, portion: Portion) -> Due:
        """Return the timers that are pending now in the range of a portion that was just read."""
        return Live(self.pending, self.rescheduled).valid(self.index.complete(portion))

    @contextmanager
    def audit(self) -> Iterator[PendingSet]:
        """Start a check that every pending event has a timer.

        Yields the set of offsets still to verify. The caller passes each timer of the index to
        `confirm`, which removes the offset from the set. Rescheduling an event also removes it.
        """
        self._unconfirmed = self.pending.copy()
        self._unconfirmed.discard_many(joined(self._incoming).offsets)
        try:
            yield self._unconfirmed
        finally:
            self._unconfirmed = PendingSet()

    def confirm(self, due: Due) -> None:
        """Mark these timers as found, during a check that every pending event has a timer.

        Outdated timers, which would never fire, do not count.
        """
        due = due.where(due.due_ms >= self._unfired_ms())
        self._unconfirmed.discard_many((self._valid(due) if self.rescheduled else due).offsets)

    @property
    def has_capacity(self) -> bool:
        """Whether the wheel is low on timers and more remain to be loaded."""
        return self.horizon_ms is not None and len(self.wheel) < self._low_mark

    def missing(self) -> AbstractContextManager[TimerRange]:
        """Open a snapshot of the timers that are not yet loaded into the timing wheel.

        No checkpoint may run until what was read from it is loaded.
        """
        assert self.horizon_ms is not None
        return self.index.reading(self._horizon, NEVER_MS)

    def read(self, view: TimerRange, step: int = _STEP) -> Portion:
        """Read the next timers to load into the wheel. Does blocking I/O, in any thread."""
        return view.first(max(1, min(step, self._memory.share // 4)))

    def load_portion(self, portion: Portion) -> None:
        """Add a batch of timers read from disk to the timing wheel.

        Unsaved timers from the batch's time range are added too. The batch is ignored unless it
        starts exactly where the already loaded time range ends.
        """
        if self._horizon != portion.start:
            return
        self._set_horizon(portion.stop)
        self._insert(self.listed(portion))

    def load(self, lsn: int, /) -> None:
        """Load the timer state of the last checkpoint, without filling the wheel yet."""
        self.pending = PendingSet.from_bytes(self._stored(_PENDING_KEY))
        self.cancelled = PendingSet.from_bytes(self._stored(_CANCELLED_KEY))
        self.rescheduled = _decode_rescheduled(self._stored(_RESCHEDULED_KEY))
        kept = _decode_kept(self._stored(_KEPT_KEY))
        self._kept = {lsn: PendingSet.from_bytes(offsets) for lsn, offsets in kept.items()}
        self.index.load()
        self.counts.load(lsn)
        self._set_horizon(BEGINNING)

    def fill(self) -> None:
        """Load the earliest timers into the empty wheel after recovery. Does blocking I/O."""
        if self.horizon_ms == BEGINNING_MS:
            self._load_at_once(step=_FIRST_STEP)
            # Skip overdue cancelled timers here, off the event loop: there may be millions.
            while self.has_capacity and self._is_past_horizon(self._started_ms):
                self._load_at_once()

    def begin_checkpoint(self, cut: Cut) -> Changes:
        """Capture the new timers and their counts, which stay in memory until `end_checkpoint`."""
        counts, spent = self.counts.begin_checkpoint(cut.lsn, self.pending)
        self._saving_ended, self._ended = self._ended, {}
        kept = {lsn: offsets.to_bytes() for lsn, offsets in self._kept.items()}
        head = [
            (_KEPT_KEY, msgspec.msgpack.encode(kept)),
            (_PENDING_KEY, self.pending.to_bytes()),
            (_CANCELLED_KEY, self.cancelled.to_bytes()),
            (_RESCHEDULED_KEY, msgspec.msgpack.encode(self.rescheduled)),
        ]
        ended = [
            (_ENDED + offset.to_bytes(8, "big"), due.to_bytes(8, "little", signed=True))
            for offset, due in self._saving_ended.items()
        ]
        live = Live(self.pending.copy(), self.rescheduled.copy())
        timers = self.index.begin_checkpoint(self._unfired_ms(), live)
        return Changes(chain(head, ended, timers.puts, counts), chain(spent, timers.deletes))

    def end_checkpoint(self) -> None:
        """Free the in-memory copies of the timers that the checkpoint has saved."""
        self.index.end_checkpoint()
        self.counts.end_checkpoint()
        self._saving_ended = {}

    def unused_dues(self, below: int, is_stored: Callable[[int], bool]) -> Iterator[bytes]:
        """Yield the keys of the last due times of deleted events, for offsets under `below`.

        This does blocking I/O.
        """
        keys = [key for key, _ in self._store.scan(_ENDED, _ENDED + below.to_bytes(8, "big"))]
        yield from (key for key in keys if not is_stored(int.from_bytes(key[-8:], "big")))

    def _stored(self, key: bytes) -> bytes:
        raw = self._store.get(key)
        if raw is None:
            raise CorruptStateError(f"the timer checkpoint is incomplete: key {key!r} is missing")
        return raw

    def _end(self, offsets: Int64s) -> int:
        """Make events no longer pending, and return how many of them were."""
        if self.rescheduled:
            for offset in self.rescheduled.keys() & set(offsets.tolist()):
                self._ended[offset] = self.rescheduled.pop(offset)
        return self.pending.discard_many(offsets)

    def _uncount(self, offsets: Int64s, moved: dict[int, int]) -> None:
        """Remove events from `counts`. `moved` has the due times of any that were rescheduled."""
        if moved and (known := [offset for offset in offsets.tolist() if offset in moved]):
            self.counts.remove(Due(*np.array([[moved[o] for o in known], known], np.int64)))
            offsets = offsets[~np.isin(offsets, known)]
        self.counts.remove_undated(offsets)

    def _valid(self, due: Due) -> Due:
        """Filter out duplicate timers and those of events since fired, cancelled or rescheduled."""
        if self.rescheduled and not self.rescheduled.keys().isdisjoint(due.offsets.tolist()):
            # Moving an event away and back again leaves two equal timers.
            return Live(self.pending, self.rescheduled).valid(due).distinct()
        mask = self.pending.filter(due.offsets)
        return due if mask is None else due.where(mask)

    @property
    def _horizon(self) -> Mark:
        return NEVER if self.horizon_ms is None else (self.horizon_ms, self._horizon_offset)

    def _set_horizon(self, mark: Mark) -> None:
        self.horizon_ms = None if mark == NEVER else mark[0]
        self._horizon_offset = mark[1]

    @property
    def _low_mark(self) -> int:
        """The wheel size below which more timers are loaded."""
        return self._memory.share // 2

    def _is_past_horizon(self, now_ms: int) -> bool:
        """Tell whether timers that are not loaded yet may already be due."""
        return self.horizon_ms is not None and self.horizon_ms <= now_ms

    def _keep_share(self, now_ms: int) -> None:
        """Keep the timing wheel within its memory limit after the clock has stepped back.

        Such a wheel is ahead of the clock and cannot evict timers that it considers due. An
        oversized wheel is therefore replaced with an empty one, to be refilled later.
        """
        if now_ms < self.wheel.time_ms and len(self.wheel) > self._memory.share:
            self._unload(now_ms)

    def _unload(self, now_ms: int) -> None:
        """Replace the wheel with an empty one, which is then filled from the stored timers."""
        self.wheel = Wheel(now_ms, slots=self._memory.wheel_size)
        self._set_horizon(BEGINNING)

    def _load_at_once(self, taken: Sequence[Due] = (), step: int = _STEP) -> None:
        """Read the next timers beyond the horizon into the wheel, without the background loader.

        `taken` are timers that the caller has removed from the wheel. If the read fails or raises
        ReadNeeded, they are put back.
        """
        try:
            with self.missing() as view:
                portion = self.read(view, step)
        except Exception:
            for due in taken:
                self.wheel.insert(due.due_ms, due.offsets)
            raise
        self.load_portion(portion)

    def _insert(self, due: Due) -> None:
        """Insert timers into the wheel, except those from the horizon on."""
        if self.horizon_ms is not None:
            is_tied = (due.due_ms == self.horizon_ms) & (due.offsets < self._horizon_offset)
            due = due.where((due.due_ms < self.horizon_ms) | is_tied)
        if len(due.offsets):
            self.wheel.insert(due.due_ms, due.offsets)

    def _unfired_ms(self) -> int:
        """Return a lower bound on the due times of unfired timers, or `NEVER_MS` without any."""
        times = (self.wheel.next_wakeup_ms(), self._taken_ms, self.horizon_ms)
        return min((t for t in times if t is not None), default=NEVER_MS)
