"""Delivery in which keys take turns, so that one key's backlog does not delay the others.

Each turn delivers a key's oldest fresh event. Events without a key share one turn. Unlike in a keyed
group, several events of a key can be leased at once. Due retries go first, as in any group.
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from itertools import groupby
from typing import TYPE_CHECKING, Final

from chronosdb.sched.look_ahead import READ_STEP, LookAheadQueue, shortened

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from chronosdb.sched.cursor import Cursor
    from chronosdb.sched.lease import Piece
    from chronosdb.sched.retry import RetryPolicy
    from chronosdb.sched.retry_table import Retry
    from chronosdb.sched.runs import Run

#: The most keys that wait, and the most runs. Consecutive events of one key are a single run.
KEYS_MAX: Final = 65_536
RUNS_MAX: Final = 262_144
_RUN: Final = struct.Struct("qq")


class FairQueue(LookAheadQueue):
    """A queue that delivers one event of each waiting key in turn.

    An event that is acked or purged while it waits stays listed, and is skipped when it comes up.
    """

    __slots__ = ("_runs", "_turns", "_unhandled")

    def __init__(
        self, policy: RetryPolicy, cursor: Cursor, retries: Mapping[int, Retry] | None = None
    ) -> None:
        super().__init__(policy, cursor, retries)
        # The waiting keys in the order of their turns, with their packed runs; b"" is no key.
        self._turns: OrderedDict[bytes, bytearray] = OrderedDict()
        self._runs = 0
        # Events that had their turn, but were put back unhandled. They go first.
        self._unhandled: deque[Run] = deque()

    def keys_wanted(self, first: int, end: int) -> Run | None:
        """Return the next events whose keys are needed, among the stored ones, `[first, end)`."""
        self._next_run()  # Purged events must not keep a full look-ahead from moving on.
        return super().keys_wanted(first, end)

    def _room(self) -> int:
        room = min(KEYS_MAX - len(self._turns), RUNS_MAX - self._runs)
        return room if room >= READ_STEP else 0  # Fewer keys are not worth a read.

    def _add_run(self, start: int, keys: Sequence[bytes | None]) -> None:
        for key, same in groupby(keys):
            first, start = start, start + len(list(same))
            runs = self._turns.setdefault(shortened(key or b""), bytearray())
            if runs and (last := _RUN.unpack_from(runs, len(runs) - _RUN.size))[1] == first:
                _RUN.pack_into(runs, len(runs) - _RUN.size, last[0], start)
            else:
                runs += _RUN.pack(first, start)
                self._runs += 1

    def _next_run(self) -> Run | None:
        """Return the fresh events that have the next turn. Drop the others that precede them."""
        while self._unhandled:
            if (gap := self._ahead.next_gap(*self._unhandled[0])) is not None:
                return gap
            self._unhandled.popleft()
        while self._turns:
            key = next(iter(self._turns))
            if (gap := self._oldest(key)) is not None:
                return gap
        return None

    def _oldest(self, key: bytes) -> Run | None:
        """Return a key's first fresh events, or forget the key if it has none."""
        runs = self._turns[key]
        while runs:
            if (gap := self._ahead.next_gap(*_RUN.unpack_from(runs))) is not None:
                return gap
            del runs[: _RUN.size]
            self._runs -= 1
        del self._turns[key]
        return None

    def _has_fresh(self, end: int) -> bool:
        run = self._next_run()
        return run is not None and run[0] < end

    def _take_fresh(self, limit: int, end: int) -> list[Run]:
        taken: list[Run] = []
        while limit > 0 and (run := self._next_run()) is not None and run[0] < end:
            count = limit if self._unhandled or len(self._turns) == 1 else 1
            start, stop = run[0], min(run[1], run[0] + count, end)
            limit -= stop - start
            self._reserve(start, stop)
            if not self._unhandled and self._oldest(key := next(iter(self._turns))) is not None:
                self._turns.move_to_end(key)
            if taken and taken[-1][1] == start:
                start = taken.pop()[0]
            taken.append((start, stop))
        return taken

    def _put_back(self, piece: Piece, now_ms: int) -> None:
        super()._put_back(piece, now_ms)
        if piece[2].attempt == 1:
            self._unhandled.appendleft((piece[0], piece[1]))
