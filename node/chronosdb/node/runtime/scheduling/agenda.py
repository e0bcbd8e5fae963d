"""Queues of callbacks that run in turns, which costs less than a task and a timer for each.

A *turn* runs the callbacks that are ready, up to a limit on their number and their time. The limit
lets the event loop serve sockets and tasks between two turns, however long the queue is.
"""

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from math import ceil, inf
from typing import Final, TypeAlias, final

from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.concurrency.signal import Signal

#: A callback. Scheduling an equal callback again adds no second call, but a callback can be both
#: ready and waiting for a time.
Work: TypeAlias = Callable[[], None]

#: The value of `Agenda.due_ms` while a callback is ready.
_NOW: Final = -inf
#: A turn ends after this many callbacks or this long, so that other work can run.
_TURN_CALLS: Final = 256
_TURN_S: Final = 0.004
#: A background turn runs `_BACKGROUND_CALLS` callbacks plus 1/`_BACKGROUND_SHARE` of the backlog.
#: Turns thus grow with the backlog, so that it cannot pile up without limit.
_BACKGROUND_CALLS: Final = 8
_BACKGROUND_SHARE: Final = 32


@final
class Agenda:
    """The callbacks that are ready to run, and those that wait for a time.

    An agenda has no task of its own: its owner must call `run_turn` when the wall clock reaches
    `due_ms`. The agenda sets the signal `wake` when `due_ms` moves earlier, in case the owner
    sleeps.
    """

    def __init__(self, clock: Clock, wake: Signal, *, is_background: bool = False) -> None:
        """Background turns are short, so that a backlog does not delay more urgent work."""
        self._is_background = is_background
        self._clock = clock
        self._wake = wake
        #: The callbacks that are ready, as an ordered set.
        self._ready: dict[Work, None] = {}
        #: `_times` maps each timed callback to its due time. `_works` maps each due time to its
        #: callbacks, as an ordered set.
        self._times: dict[Work, int] = {}
        self._works: dict[int, dict[Work, None]] = {}
        #: A heap of the due times in `_works`. It may also hold times whose callbacks were removed.
        self._heap: list[int] = []
        #: Invariant: no callback is due before this wall time.
        self.due_ms = inf
        self._turn_ends_s = -inf
        clock.on_step.append(self._release_all)

    def soon(self, work: Work) -> None:
        """Call `work` in the present turn or the next."""
        self._ready[work] = None
        self.due_ms = _NOW
        if not self._wake.raised:
            self._wake.set()

    def next_turn(self, work: Work) -> None:
        """End the present turn, so that other work can run, and call `work` in the next."""
        self._turn_ends_s = -inf
        self.soon(work)

    def at(self, due_ms: int, work: Work) -> None:
        """Call `work` at a wall-clock time at the latest.

        The call comes early if it was already scheduled for an earlier time, or if the clock steps.
        """
        if (known_ms := self._times.get(work)) is not None:
            if known_ms <= due_ms:
                return
            self._remove(known_ms, work)
        self._times[work] = due_ms
        if due_ms in self._works:
            self._works[due_ms][work] = None
            return
        self._works[due_ms] = {work: None}
        heappush(self._heap, due_ms)
        if due_ms < self.due_ms:
            self.due_ms = due_ms
            self._wake.set()

    def after(self, delay_ms: float, work: Work, tick_ms: int = 1) -> None:
        """Call `work` after a delay, at a multiple of `tick_ms` so that others share the turn."""
        due_ms = self._clock.now_ms() + max(1, ceil(delay_ms))
        self.at(due_ms + -due_ms % tick_ms, work)

    def cancel(self, work: Work) -> None:
        """Cancel the scheduled calls of `work`, and drop all references to it."""
        self._ready.pop(work, None)
        if (due_ms := self._times.pop(work, None)) is not None:
            self._remove(due_ms, work)

    def run_turn(self, now_ms: int) -> None:
        """Call the ready and due callbacks, oldest first, until the turn is over."""
        ready = self._ready
        heap = self._heap
        works = self._works
        now_s = self._clock.now_s
        while heap and heap[0] <= now_ms:
            for work in works.pop(heappop(heap), ()):
                del self._times[work]
                ready[work] = None
        self._turn_ends_s = now_s() + _TURN_S
        left = (
            _BACKGROUND_CALLS + len(ready) // _BACKGROUND_SHARE
            if self._is_background
            else _TURN_CALLS
        )
        while ready:
            work = next(iter(ready))
            del ready[work]
            work()
            left -= 1
            if ready and (not left or now_s() >= self._turn_ends_s):
                self.due_ms = _NOW
                return
        while heap and heap[0] not in works:
            heappop(heap)
        self.due_ms = heap[0] if heap else inf

    def _remove(self, due_ms: int, work: Work) -> None:
        """Remove a callback from `_works`, and rebuild the heap if it is mostly outdated times."""
        del self._works[due_ms][work]
        if not self._works[due_ms]:
            del self._works[due_ms]
            if len(self._heap) > 2 * len(self._works) + 64:
                self._heap[:] = sorted(self._works)

    def _release_all(self) -> None:
        """Make all timed callbacks ready after a clock step, so that each rechecks the time."""
        for work in self._times:
            self.soon(work)
        self._times.clear()
        self._works.clear()
        self._heap.clear()


@final
class WakeQueue:
    """A queue of callbacks that wake tasks, of which only `width` run in each turn.

    Trio runs all ready tasks before it does anything else, so waking thousands at once would delay
    the node's heartbeats.
    """

    def __init__(self, agenda: Agenda, width: int) -> None:
        self._agenda = agenda
        self._width = width
        self._queue: deque[Work] = deque()

    def add(self, work: Work) -> None:
        """Call `work` after the callbacks that were added before."""
        self._queue.append(work)
        self._agenda.soon(self._turn)

    def _turn(self) -> None:
        for _ in range(min(self._width, len(self._queue))):
            self._queue.popleft()()
        if self._queue:
            self._agenda.next_turn(self._turn)
