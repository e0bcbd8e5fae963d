"""One level of a timing wheel: a ring of slots.

Each slot appends new timers to a `bytearray`, called its *tail*. When a tail outgrows `tail_max`,
its timers move into a ring of narrower slots, nested inside the slot. When the wheel reaches that
slot, it reuses the nested ring as the next finer level. So no step moves more than about `tail_max`
timers, even if a slot holds millions.

A timer is two native int64, `due_ms` and `key`: 16 bytes and no Python object. Only occupied slots
are allocated, so an idle wheel takes almost no memory.
"""

from bisect import bisect_right
from itertools import pairwise
from typing import TYPE_CHECKING, Final, TypeAlias

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

#: The default number of slots per level.
SLOTS: Final = 256
TIMER_BYTES: Final = 16

Packed: TypeAlias = bytes | bytearray | memoryview


def unpacked(timers: Packed) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the due times and keys of packed timers, without copying."""
    flat = np.frombuffer(timers, np.int64)
    return flat[::2], flat[1::2]


def slot_bits(slots: int) -> int:
    """Return how many bits of a time select one of `slots` slots, a power of two."""
    assert slots.bit_count() == 1
    return slots.bit_length() - 1


class Level:
    """One level of the timing wheel: a ring of slots, each `1 << shift` milliseconds wide."""

    __slots__ = ("_rings", "_slots", "_tail_bytes_max", "_tails", "occupied", "shift")

    def __init__(self, shift: int, tail_max: int, slots: int = SLOTS) -> None:
        assert shift % slot_bits(slots) == 0
        assert tail_max > 0
        self.shift = shift
        self._slots = slots
        self._tail_bytes_max = tail_max * TIMER_BYTES
        # Invariant: no longer than `tail_max` timers, except at the lowest level, where a slot
        # is one millisecond and is never opened.
        self._tails: dict[int, bytearray] = {}
        self._rings: dict[int, Level] = {}
        # Invariant: bit s is set exactly when slot s has a tail or a ring; none of them is empty.
        self.occupied = 0

    def __bool__(self) -> bool:
        return self.occupied != 0

    def __len__(self) -> int:
        tails = sum(map(len, self._tails.values())) // TIMER_BYTES
        return tails + sum(map(len, self._rings.values()))

    def place(self, due_ms: NDArray[np.int64], keys: NDArray[np.int64]) -> None:
        """Distribute timers to slots by due time, with one sort and one append per slot."""
        slot = ((due_ms >> self.shift) % self._slots).astype(np.min_scalar_type(self._slots - 1))
        order = np.argsort(slot, kind="stable")  # a radix sort for 8- and 16-bit integers
        slot = slot[order]
        timers = np.stack((due_ms[order], keys[order]), axis=1).data.cast("B")
        ends = np.flatnonzero(slot[1:] != slot[:-1]) + 1
        for start, stop in pairwise([0, *ends.tolist(), len(slot)]):
            self.append(int(slot[start]), timers[start * TIMER_BYTES : stop * TIMER_BYTES])

    def append(self, slot: int, timers: Packed) -> None:
        """Append packed timers, which must all belong to `slot`."""
        assert 0 <= slot < self._slots
        tail = self._tails.get(slot)
        if tail is None:
            tail = self._tails[slot] = bytearray(timers)
            self.occupied |= 1 << slot
        else:
            tail += timers
        if len(tail) > self._tail_bytes_max and self.shift:
            self._empty_tail(slot)

    def earliest_ms(self, slot: int, limit: int) -> int | None:
        """Return the earliest due time in an occupied slot, or None if it has over `limit` timers."""
        if slot in self._rings or len(tail := self._tails[slot]) > limit * TIMER_BYTES:
            return None
        return min(memoryview(tail).cast("q")[::2])

    def pop(self, slot: int) -> tuple[bytearray, Level | None]:
        """Empty one slot of this timing wheel level, and return the slot's contents.

        The contents are a buffer of timers, and the finer level nested in the slot (or None).
        """
        self.occupied &= ~(1 << slot)
        return self._tails.pop(slot, None) or bytearray(), self._rings.pop(slot, None)

    def pop_single(self, slot: int) -> bytes | None:
        """Empty an occupied slot and return its timer, if it has only one."""
        if slot in self._rings or len(self._tails[slot]) != TIMER_BYTES:
            return None
        self.occupied ^= 1 << slot
        return bytes(self._tails.pop(slot))

    def count_into(self, counts: list[int], edges_ms: Sequence[int], start_ms: int) -> None:
        """Add this level's timers to `counts`, a histogram of due times.

        `edges_ms` gives the boundaries between buckets; the first and last buckets are open-ended.
        `start_ms` is the time at which this level's first slot begins.
        """
        for slot in self._tails.keys() | self._rings.keys():
            first_ms = start_ms + (slot << self.shift)
            low = bisect_right(edges_ms, first_ms)
            high = bisect_right(edges_ms, first_ms + (1 << self.shift) - 1)
            tail = self._tails.get(slot)
            ring = self._rings.get(slot)
            if low == high:
                counts[low] += len(tail or b"") // TIMER_BYTES + (len(ring) if ring else 0)
                continue
            if tail is not None:
                places = np.searchsorted(edges_ms, unpacked(tail)[0], side="right")
                for place, count in enumerate(np.bincount(places).tolist()):
                    counts[place] += count
            if ring is not None:
                ring.count_into(counts, edges_ms, first_ms)

    def peek_into(self, found: list[bytes], span_ms: range, start_ms: int, limit: int) -> int:
        """Append the earliest timers due within `span_ms` to a list, without removing them.

        Returns the number of timers copied. It can exceed `limit`, because timers are copied slot
        by slot. `start_ms` is the time at which this level's first slot begins.
        """
        count = 0
        first = max(0, (span_ms.start - start_ms) >> self.shift)
        stop = min(self._slots, ((span_ms.stop - 1 - start_ms) >> self.shift) + 1)
        for slot in range(first, stop):
            if count >= limit:
                break
            first_ms = start_ms + (slot << self.shift)
            if (ring := self._rings.get(slot)) is not None:
                count += ring.peek_into(found, span_ms, first_ms, limit - count)
            if (tail := self._tails.get(slot)) is None:
                continue
            if not self.shift:
                found.append(bytes(tail[: (limit - count) * TIMER_BYTES]))
            elif span_ms.start <= first_ms <= span_ms.stop - (1 << self.shift):
                found.append(bytes(tail))
            else:
                timers = np.frombuffer(tail, dtype=np.int64).reshape(-1, 2)
                inside = (timers[:, 0] >= span_ms.start) & (timers[:, 0] < span_ms.stop)
                found.append(timers.compress(inside, axis=0).tobytes())
            count += len(found[-1]) // TIMER_BYTES
        return count

    def due_at(self, rank: int, start_ms: int) -> int:
        """Estimate the due time of the n-th earliest timer, where n is `rank`, counted from 0.

        Slot 0 of this ring begins at `start_ms`. The ring must hold more than `rank` timers.
        """
        for slot in sorted(self._tails.keys() | self._rings.keys()):
            tail = self._tails.get(slot, b"")
            ring = self._rings.get(slot)
            first_ms = start_ms + (slot << self.shift)
            size = len(tail) // TIMER_BYTES + (len(ring) if ring else 0)
            if rank >= size:
                rank -= size
            elif ring:
                return ring.due_at(min(rank, len(ring) - 1), first_ms)
            elif self.shift:
                return int(np.partition(unpacked(tail)[0], rank)[rank])
            else:
                return first_ms
        raise AssertionError("the requested timer index exceeds the number of timers in the ring")

    def drop_from(self, due_ms: int, start_ms: int) -> int:
        """Remove the timers due at `due_ms` or later, and return their number.

        Slot 0 of this ring begins at `start_ms`.
        """
        before = len(self)
        for slot in self._tails.keys() | self._rings.keys():
            first_ms = start_ms + (slot << self.shift)
            if first_ms + (1 << self.shift) <= due_ms:
                continue
            tail, ring = self.pop(slot)
            if first_ms >= due_ms:
                continue
            times_ms, keys = unpacked(tail)
            kept = times_ms < due_ms
            if kept.any():
                self.place(times_ms[kept], keys[kept])
            if ring is not None:
                ring.drop_from(due_ms, first_ms)
            if ring:
                self._rings[slot] = ring
                self.occupied |= 1 << slot
        return before - len(self)

    @property
    def nbytes(self) -> int:
        """The bytes of memory used by timers, including spare buffer capacity."""
        tails = sum(tail.__sizeof__() for tail in self._tails.values())
        return tails + sum(ring.nbytes for ring in self._rings.values())

    def _empty_tail(self, slot: int) -> None:
        """Move a slot's tail into the slot's nested ring, creating that ring if necessary."""
        ring = self._rings.get(slot)
        if ring is None:
            tail_max = self._tail_bytes_max // TIMER_BYTES
            shift = self.shift - slot_bits(self._slots)
            ring = self._rings[slot] = Level(shift, tail_max, self._slots)
        ring.place(*unpacked(self._tails.pop(slot)))
