"""The rule by which heavy work gives way to publishes, timers and deliveries (guarantee I40).

Python in a worker thread holds the GIL, and the event loop waits for each such thread after every
system call. Moving work to threads therefore keeps nobody punctual. Instead:

- Heavy work is cut into *steps* of a few milliseconds, with about `STEP_BYTES` of data at most.
- A node runs one step at a time, first come, first served, and the event loop runs between any two.
- A *chore* is work that no request waits for. Only one chore at a time queues for a step, and chores
  rest after each, for longer the busier the event loop is.

Nothing waits for the node to be idle, so all work finishes under any load. A step that waits for the
disk does not hold up the next.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf
from typing import Final, Protocol, final

import trio

STEP_BYTES: Final = 1024 * 1024
#: The next step begins beside the running one if the process uses less than half of a core for
#: `_CHECK_S`, or after `_CHECKS_MAX` such periods.
_CHECK_S: Final = 0.005
_CHECKS_MAX: Final = 20
#: A chore that takes longer than this no longer holds up the others.
_STUCK_S: Final = 1.0
#: Beside an event loop that is never idle, chores rest this many times as long as they work.
_REST_FACTOR: Final = 4
_REST_MAX_S: Final = 0.05
#: The shortest period over which the event loop's load is measured.
_LOAD_S: Final = 0.1


class _Threads(Protocol):
    """The part of `environment.Threads` that heavy work uses."""

    async def run[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T: ...
    def loop_cpu_s(self) -> float: ...
    def process_cpu_s(self) -> float: ...


@final
class HeavyWork:
    """Schedules the steps of all heavy work on one node."""

    def __init__(self, threads: _Threads) -> None:
        self._threads = threads
        #: Held by the step that is next, and by the chore that is next.
        self._next = trio.StrictFIFOLock()
        self._chore = trio.StrictFIFOLock()
        self._rest_until_s = -inf
        #: Set when the step that began last has ended, and the last step of a chore.
        self._ended: trio.Event | None = None
        self._chore_ended: trio.Event | None = None
        #: The share of a core that the event loop uses, and the clocks' readings at that measurement.
        self._load = 0.0
        self._measured_s = -inf
        self._loop_cpu_s = 0.0

    async def run[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run one step in a thread. Once it has begun, it cannot be cancelled."""
        async with self.step():
            return await self._threads.run(function, *args)

    async def run_chore[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Do as `run`, for work that no request waits for."""
        async with self.chore():
            return await self._threads.run(function, *args)

    async def give_way(self) -> None:
        """Wait until the caller may take one step on the event loop, which its next `await` ends."""
        async with self._next:
            for _ in range(_CHECKS_MAX):
                if self._ended is None or self._ended.is_set():
                    break
                cpu_s = self._threads.process_cpu_s()
                with trio.move_on_after(_CHECK_S):
                    await self._ended.wait()
                if self._threads.process_cpu_s() - cpu_s < _CHECK_S / 2:
                    break
            self._ended = None

    @asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Run the block as one step."""
        await self.give_way()
        ended = self._ended = trio.Event()
        try:
            yield
        finally:
            ended.set()

    @asynccontextmanager
    async def chore(self) -> AsyncIterator[None]:
        """Run the block as one step of a chore."""
        async with self._chore:
            if self._chore_ended is not None and not self._chore_ended.is_set():
                with trio.move_on_after(_STUCK_S):
                    await self._chore_ended.wait()
            if trio.current_time() < self._rest_until_s:
                await trio.sleep_until(self._rest_until_s)
            await self.give_way()
        ended = self._ended = self._chore_ended = trio.Event()
        began_s = trio.current_time()
        try:
            yield
        finally:
            ended.set()
            now_s = trio.current_time()
            rest_s = _REST_FACTOR * self._measure_load(now_s) * (now_s - began_s)
            self._rest_until_s = now_s + min(rest_s, _REST_MAX_S)

    def _measure_load(self, now_s: float) -> float:
        if now_s - self._measured_s >= _LOAD_S:
            cpu_s = self._threads.loop_cpu_s()
            self._load = (cpu_s - self._loop_cpu_s) / (now_s - self._measured_s)
            self._measured_s = now_s
            self._loop_cpu_s = cpu_s
        return self._load
