"""A hierarchical timing wheel of packed timers: 1 ms ticks and no clock.

By default it has 8 levels of 256 slots, as described here. Fewer slots give more levels.

Write a time as eight bytes. A timer waits at the level of the highest byte in which its due time
differs from the wheel's time, in the slot named by that byte of its due time:

    level   slot is    level reaches      level   slot is     level reaches
      0       1 ms         256 ms           4      50 days      34.8 years
      1     256 ms          65 s            5     34.8 years    8,900 years
      2      65 s          4.7 h            6    8,900 years    2.3 M years
      3      4.7 h         50 days          7    2.3 M years    all of int64

Three properties follow:

- Timers at one level are due before all timers at higher levels, and slots are in time order. The
  next timer is therefore in the first occupied slot of the lowest occupied level.
- Advancing the wheel to just before that slot moves no timer.
- A slot that is entirely in the past is taken whole. Otherwise it is *opened*: its timers cascade
  to lower levels, at most seven times each. `level.py` explains how large slots cascade cheaply.

The cost of advancing thus depends on the due timers and occupied slots, not on the elapsed time.

Placing a batch costs a step for each slot that it touches. Batches that are due more than a minute
ahead are therefore collected in a buffer first, and placed together.

The wheel's time never goes back, and lags `now_ms` only while a `limit` leaves due timers inside.
Timers at or before it wait in the ready queue until the caller's `now_ms` reaches them, so no timer
fires early after the clock steps back.
"""

import struct
from array import array
from typing import TYPE_CHECKING, Final

import numpy as np

from chronosdb.sched.level import SLOTS, TIMER_BYTES, Level, slot_bits, unpacked
from chronosdb.sched.ready import ReadyQueue

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from numpy.typing import NDArray

    from chronosdb.sched.ready import Timers

TIME_MAX_MS: Final = (1 << 63) - 1
#: Timers moved in one step: about a millisecond of work.
TAIL_MAX: Final = 1 << 14

_TIMER: Final = struct.Struct("=qq")
# Up to here a loop in Python is faster than numpy's fixed cost per call.
_FEW: Final = 32
# A slot with more timers than this cascades as soon as it begins, instead of at its first due time,
# so that the work does not make those timers late.
_CASCADE_AHEAD: Final = 1024
_DISTANT_MS: Final = 1 << 16
# The smallest batch that is worth buffering, and the size at which the buffer is placed.
_BUFFER_MIN: Final = 8
_BUFFER_MAX: Final = 4096


class Wheel:
    """A multiset of `(due_ms, key)` timers.

    Single timers cannot be removed: the caller ignores expired timers that are no longer pending.
    """

    __slots__ = (
        "_bits",
        "_buffer",
        "_buffer_ms",
        "_floors",
        "_held",
        "_levels",
        "_ready",
        "_slots",
        "_wakeup_ms",
        "time_ms",
    )

    def __init__(self, now_ms: int, *, slots: int = SLOTS, tail_max: int = TAIL_MAX) -> None:
        """Create an empty timing wheel whose time is `now_ms`, with `slots` slots per level.

        A slot with more than about `tail_max` timers is subdivided, so that no step moves too many.
        """
        assert 0 <= now_ms <= TIME_MAX_MS
        # Invariant: never decreases. Timers at the levels are due after it, ready ones are not.
        self.time_ms = now_ms
        self._slots = slots
        self._bits = slot_bits(slots)
        shifts = range(0, TIME_MAX_MS.bit_length(), self._bits)
        self._levels = [Level(shift, tail_max, slots) for shift in shifts]
        self._floors = np.array([1 << shift for shift in shifts[1:]], dtype=np.int64)
        # Invariant: the number of timers at all levels together.
        self._held = 0
        # When the timers at the levels next need `expire`; 0 if that must be worked out again.
        self._wakeup_ms = 0
        self._ready = ReadyQueue()
        # The due times and keys of timers that are not placed yet.
        self._buffer = array("q"), array("q")
        # The earliest due time in the buffer. Invariant: it is after `time_ms`.
        self._buffer_ms: int | None = None

    def __len__(self) -> int:
        return self._held + self._ready.count + len(self._buffer[0])

    @property
    def nbytes(self) -> int:
        """Memory held by timers, in bytes."""
        buffered = TIMER_BYTES * len(self._buffer[0])
        return buffered + self._ready.nbytes + sum(level.nbytes for level in self._levels)

    def insert(self, due_ms: NDArray[np.int64], keys: NDArray[np.int64]) -> None:
        """Add timers in any order. Overdue ones are returned by the next `expire`."""
        assert due_ms.dtype == keys.dtype == np.int64
        if len(due_ms) == len(keys) == 1:
            self._insert_few([(due_ms.item(), keys.item())])
            return
        assert due_ms.shape == keys.shape == (len(due_ms),)
        # `min` has four times the fixed cost of `argmin`.
        first_ms = due_ms.item(due_ms.argmin()) if _BUFFER_MIN <= len(due_ms) < _BUFFER_MAX else 0
        if first_ms >= self.time_ms + _DISTANT_MS:
            self._buffer[0].frombytes(due_ms.tobytes())
            self._buffer[1].frombytes(keys.tobytes())
            self._buffer_ms = min(first_ms, self._buffer_ms or first_ms)
            if len(self._buffer[0]) >= _BUFFER_MAX:
                self._flush()
        elif len(due_ms) > _FEW:
            self._insert_many(due_ms, keys)
        else:
            self._insert_few(zip(due_ms.tolist(), keys.tolist(), strict=True))

    def expire(self, now_ms: int, limit: int) -> Timers:
        """Take the first `limit` timers with `due_ms <= now_ms`.

        Returns:
            Their due times and their keys, in `(due_ms, key)` order. Fewer than `limit` means
            that no more are due at `now_ms`.
        """
        assert 0 <= now_ms <= TIME_MAX_MS
        assert limit > 0
        if self._buffer_ms is not None:
            self._flush(now_ms)
        if 0 < self._wakeup_ms <= now_ms and (timer := self._take_single(now_ms)) is not None:
            return unpacked(timer)
        # Ready timers precede all others: if they are not due at `now_ms`, no timer is.
        self._turn(now_ms, limit - self._ready.count)
        return self._ready.pop(now_ms, limit)

    def next_wakeup_ms(self) -> int | None:
        """Return when to call `expire` next, or None if the wheel is empty.

        The result is the next due time. It is earlier only if that timer shares its slot with over
        a thousand others, which then cascade to a finer level before they are due.
        """
        ready_ms = self._ready.next_due_ms() if self._ready.count else self._buffer_ms
        if not self._held:
            return ready_ms
        if not self._wakeup_ms:
            level, slot, start_ms = self._first_slot()
            self._wakeup_ms = (level.shift and level.earliest_ms(slot, _CASCADE_AHEAD)) or start_ms
        return self._wakeup_ms if ready_ms is None else min(self._wakeup_ms, ready_ms)

    def cut(self, keep: int) -> int:
        """Evict the timers that are furthest in the future, until about `keep` remain.

        The wheel must hold more timers than that. Timers that are already due are never evicted.
        Neither are those with the earliest future due time.

        Returns:
            The cutoff time: exactly the timers due before it remain.
        """
        self._flush()
        rank = max(0, keep - self._ready.count)
        first_ms = self._due_at(0)
        if first_ms is None:
            return self.time_ms + 1
        later_ms = self._due_at(rank)
        edge_ms = first_ms + 1 if later_ms is None else max(first_ms + 1, later_ms)
        self.evict(edge_ms)
        return edge_ms

    def evict(self, edge_ms: int) -> None:
        """Remove the timers that are due at `edge_ms` or later, which is after the wheel's time."""
        assert edge_ms > self.time_ms
        self._flush()
        for level in self._levels:
            self._held -= level.drop_from(edge_ms, self._ring_start_ms(level))
        self._wakeup_ms = 0

    def count_due(self, edges_ms: Sequence[int]) -> list[int]:
        """Return a histogram of the due times of future timers; `edges_ms` bounds the buckets."""
        assert list(edges_ms) == sorted(edges_ms)
        self._flush()
        counts = [0] * (len(edges_ms) + 1)
        for level in self._levels:
            level.count_into(counts, edges_ms, self._ring_start_ms(level))
        return counts[1:-1]

    def peek(self, start_ms: int, stop_ms: int, limit: int) -> Timers:
        """Return the future timers due in `[start_ms, stop_ms)`, unsorted, without removing them.

        `limit` is approximate: at least that many of the earliest matches are returned, if they
        exist.
        """
        self._flush(stop_ms)
        found: list[bytes] = []
        span_ms = range(start_ms, stop_ms)
        for level in self._levels:
            if level.occupied:
                limit -= level.peek_into(found, span_ms, self._ring_start_ms(level), limit)
        return unpacked(b"".join(found))

    def _flush(self, until_ms: int = TIME_MAX_MS) -> None:
        """Place the buffered timers, if any of them is due by `until_ms`."""
        if self._buffer_ms is not None and self._buffer_ms <= until_ms:
            due_ms, keys = self._buffer
            self._buffer = (array("q"), array("q"))
            self._buffer_ms = None
            self._place(np.frombuffer(due_ms, np.int64), np.frombuffer(keys, np.int64))

    def _insert_few(self, timers: Iterable[tuple[int, int]]) -> None:
        """Add timers one by one, each to its slot or, if it is due, to the ready queue."""
        late = []
        for due, key in timers:
            if due <= self.time_ms:
                late.append((due, key))
                continue
            level = self._levels[((due ^ self.time_ms).bit_length() - 1) // self._bits]
            level.append((due >> level.shift) % self._slots, _TIMER.pack(due, key))
            self._held += 1
            self._wakeup_ms = due if self._held == 1 else min(self._wakeup_ms, due)
        if late:
            self._ready.push_few(late)

    def _insert_many(self, due_ms: NDArray[np.int64], keys: NDArray[np.int64]) -> None:
        """Like `_insert_few`, with numpy operations on whole arrays."""
        late = due_ms <= self.time_ms
        if late.any():
            self._ready.push(due_ms[late], keys[late])
            due_ms = due_ms[~late]
            keys = keys[~late]
        if len(due_ms):
            self._place(due_ms, keys)

    def _place(self, due_ms: NDArray[np.int64], keys: NDArray[np.int64]) -> None:
        """Put each timer that is not due yet into the wheel level that covers its due time."""
        self._held += len(due_ms)
        self._wakeup_ms = 0
        number = np.searchsorted(self._floors, due_ms ^ self.time_ms, side="right")
        for level, count in zip(self._levels, np.bincount(number).tolist(), strict=False):
            if count == len(due_ms):
                level.place(due_ms, keys)
            elif count:
                here = number == level.shift // self._bits
                level.place(due_ms[here], keys[here])

    def _take_single(self, now_ms: int) -> bytes | None:
        """Take the first timer, which is due, if it is alone in its slot and no other can be due.

        This is the fast path for a quiet wheel, and bypasses the ready queue. After None, the wheel
        still holds the same timers.
        """
        level, slot, _ = self._first_slot()
        if self._ready.count or (timer := level.pop_single(slot)) is None:
            return None
        self._held -= 1
        self._wakeup_ms = 0
        if self._held and self._first_slot()[2] <= now_ms:
            self._insert_few([_TIMER.unpack(timer)])
            return None
        self.time_ms = now_ms
        return timer

    def _turn(self, now_ms: int, wanted: int) -> None:
        """Advance the wheel's time, moving due timers to the ready queue, earliest first.

        Stop on reaching `now_ms`. Stop sooner once at least `wanted` timers have been moved.
        """
        taken: list[bytearray] = []
        while wanted > 0 and self.time_ms < now_ms:
            first = self._first_slot() if self._held else None
            if first is None or first[2] > now_ms:
                if first is not None and not first[0].shift:
                    self._wakeup_ms = first[2]
                self.time_ms = now_ms
                break
            level, slot, start_ms = first
            assert start_ms > self.time_ms
            end_ms = start_ms + (1 << level.shift) - 1
            tail, ring = level.pop(slot)
            self._held -= len(tail) // TIMER_BYTES
            self._wakeup_ms = 0
            if ring is None and len(tail) <= _FEW * TIMER_BYTES and self._ready.is_small:
                # The finer levels are empty, so the time can move to any point in the slot.
                self.time_ms = min(end_ms, now_ms)
                before = self._held
                self._insert_few(_TIMER.iter_unpack(tail))
                wanted -= len(tail) // TIMER_BYTES - (self._held - before)
            elif end_ms <= now_ms and ring is None:
                self.time_ms = end_ms
                taken.append(tail)
                wanted -= len(tail) // TIMER_BYTES
            else:
                self._open(tail, ring, start_ms)
        if taken:
            self._ready.push(*unpacked(taken[0] if len(taken) == 1 else b"".join(taken)))

    def _open(self, tail: bytearray, ring: Level | None, start_ms: int) -> None:
        """Spread the timers of a slot that was just removed over the finer levels of the wheel.

        The wheel's time advances to the start of that slot.
        """
        self.time_ms = start_ms
        tails = [tail]
        while ring is not None:
            number = ring.shift // self._bits
            assert not self._levels[number], "the slot was not the first in time"
            self._levels[number] = ring
            # The ring's slot 0 also begins now, so it cascades further.
            tail, ring = ring.pop(0)
            self._held -= len(tail) // TIMER_BYTES
            tails.append(tail)
        for timers in tails:
            self._insert_many(*unpacked(timers))

    def _due_at(self, rank: int) -> int | None:
        """Estimate the due time of a future timer, given its rank (0 is the earliest).

        Return None if there are not that many timers.
        """
        for level in self._levels:
            if rank < len(level):
                return level.due_at(rank, self._ring_start_ms(level))
            rank -= len(level)
        return None

    def _first_slot(self) -> tuple[Level, int, int]:
        """Return the level, number and start time of the earliest occupied slot. One must exist."""
        for level in self._levels:
            if occupied := level.occupied:
                slot = (occupied & -occupied).bit_length() - 1
                number = self.time_ms >> level.shift & -self._slots | slot
                return level, slot, number << level.shift
        raise AssertionError("the levels hold no timer")

    def _ring_start_ms(self, level: Level) -> int:
        """Return the time at which the current rotation of one level of the timing wheel began."""
        ring_bits = level.shift + self._bits
        return self.time_ms >> ring_bits << ring_bits
