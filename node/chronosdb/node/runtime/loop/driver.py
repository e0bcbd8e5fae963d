"""The driver: serves sockets, timers and the commit loop, and enters trio only when trio has work.

An event wakes its node about five times, and needs no task for any of it. A *pass* of trio's
scheduler at each wakeup would be wasted. The driver therefore waits in trio's place, and works in
*rounds*: it runs the callbacks of the readable sockets, gives the commit loop a turn, and waits
again. It hooks into trio in two ways:

- It is trio's *clock*. When trio asks how long to sleep until its next deadline, the driver notes
  the deadline and answers zero, so that trio itself never blocks.
- It is a trio *instrument*, which trio calls before each pass and whenever a task becomes ready.
  Before a pass, the driver runs at least one round. It goes on until a task is ready, the deadline
  comes, or one of trio's own descriptors is ready.

Callbacks thus run outside of any task, as those of a host loop do in trio's guest mode. We do not
use guest mode, because it waits in a second thread, which adds two thread switches to each of
trio's wakeups.

Under a plain `trio.run`, as in simulations, tasks make the same calls; see `Clock.drive`.
"""

import logging
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, suppress
from math import inf
from pathlib import Path
from typing import Final, TypeAlias, final, override

import trio

from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.loop.alarm import Alarm
from chronosdb.node.runtime.loop.poller import CURRENT_POLLER, Poller
from chronosdb.node.runtime.resources import gc_tuning

logger = logging.getLogger(__name__)

#: Does a bounded amount of work, and returns the wall time in ms at which there will be more.
Turn: TypeAlias = Callable[[], float]

#: The longest time between trio's passes. If a callback sets a trio deadline, the driver learns of
#: it only at the next pass.
_PASS_EVERY_S: Final = 0.5
#: Converting the same wall time to the monotonic clock twice gives results up to this far apart.
#: The alarm is not set again for so small a difference.
_JITTER_S: Final = 50e-6


@final
class Driver(trio.abc.Clock, trio.abc.Instrument):
    """The event loop of a node's process. Start it with `run`."""

    current_time = staticmethod(time.monotonic)

    def __init__(self, poller: Poller, alarm: Alarm) -> None:
        self.poller = poller
        self._alarm = alarm
        #: The time spent waiting for work.
        self.idle_s = 0.0
        #: When the next garbage collection is due, in busy time: the monotonic time less `idle_s`.
        self._collect_s = -inf
        #: The signals of the tasks in `ticks.wait_until`, each with the monotonic time to set it.
        self.sleepers: dict[Signal, float] = {}
        #: When trio's next pass is due.
        self._pass_s = -inf
        self._turn: Turn = _no_turn
        self._wall_ns: Callable[[], int] = lambda: 0
        self._failure = Future[Exception]()

    async def drive(self, turn: Turn, wall_ns: Callable[[], int]) -> None:
        """Call `turn` in every round, until cancelled. Its exceptions are raised here."""
        assert self._turn is _no_turn, "a process runs one node"
        self._turn = turn
        self._wall_ns = wall_ns
        self._failure = Future()
        try:
            await self._failure.get()
        finally:
            self._turn = _no_turn
            if self._failure.is_set:  # Also if this task was cancelled at the same time.
                with trio.CancelScope(shield=True):
                    raise await self._failure.get()

    @override
    def start_clock(self) -> None:
        pass

    @override
    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Note when trio needs its next pass, and return 0, because the driver does the waiting."""
        self._pass_s = min(deadline, time.monotonic() + _PASS_EVERY_S, *self.sleepers.values())
        return 0

    @override
    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """End the present rounds, so that trio can run the task that has become ready."""
        self._pass_s = -inf

    def trio_has_input(self) -> bool:
        """End the present rounds, because trio's own epoll instance is readable."""
        self._pass_s = -inf
        return True

    @override
    def before_io_wait(self, timeout: float) -> None:
        """Run rounds until trio has work. Then collect garbage and wake sleepers, if due."""
        try:
            self._run_rounds()
        except Exception as error:
            # Crash the process. Trio would merely disable an instrument that raises, and the node
            # would then spin without serving anybody.
            trio.lowlevel.current_trio_token().run_sync_soon(_crash, error)
            raise
        now_s = time.monotonic()
        if (busy_s := now_s - self.idle_s) >= self._collect_s:
            self._collect_s = busy_s + gc_tuning.collect_young()
        for signal, due_s in self.sleepers.items():
            if due_s <= now_s:
                signal.set()

    def _run_rounds(self) -> None:
        """Serve readable sockets and call the turn function, until trio needs a pass.

        Between two rounds this blocks in epoll, with the alarm set for the next turn or the next
        pass, whichever comes first. An exception from a round is handed to the task that called
        `drive`.
        """
        poller = self.poller
        alarm = self._alarm
        now = time.monotonic
        ready = poller.poll(0)
        while True:
            try:
                poller.serve(ready)
                due_ms = self._turn()
            except Exception as error:  # noqa: BLE001 - raised in the task that called `drive`
                self._turn = _no_turn
                self._failure.set(error)
                return
            left_s = due_ms / 1e3 - self._wall_ns() / 1e9
            now_s = now()
            if self._pass_s <= now_s:
                return
            if (wake_s := min(now_s + left_s, self._pass_s)) <= now_s:
                ready = poller.poll(0)
                continue
            if wake_s < alarm.due_s - _JITTER_S:
                alarm.set(wake_s, now_s)
            ready = poller.poll(-1)
            self.idle_s += now() - now_s


def run[T](main: Callable[[], Awaitable[T]]) -> T:
    """Call `main` as `trio.run` does, but under a driver if the system supports one."""
    with ExitStack() as stack:
        poller = stack.enter_context(closing(Poller()))
        if not (known := _epoll_descriptors()):
            logger.warning(
                "this is not Linux, or /proc is not mounted, so the event loop will use more CPU time"
            )
            return trio.run(main)
        driver = Driver(poller, stack.enter_context(closing(Alarm(poller))))

        async def attach() -> T:
            # Trio does not expose its epoll descriptor, so find the one that appeared when it
            # started.
            [trio_epoll_fd] = _epoll_descriptors() - known
            poller.add(trio_epoll_fd, driver.trio_has_input, edge_triggered=False)
            CURRENT_POLLER.set(poller)
            trio.lowlevel.add_instrument(driver)
            return await main()

        return trio.run(attach, clock=driver)


def current_driver() -> Driver | None:
    """Return the driver of the running event loop, if there is one."""
    clock = trio.lowlevel.current_clock() if trio.lowlevel.in_trio_run() else None
    return clock if isinstance(clock, Driver) else None


def _crash(error: Exception) -> None:
    raise error


def _no_turn() -> float:
    return inf


def _epoll_descriptors() -> set[int]:
    """Return the process's open epoll descriptors. The set is empty without Linux's /proc."""
    found = set()
    for link in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):  # The descriptor of the listing itself is closed by now.
            if os.fspath(link.readlink()) == "anon_inode:[eventpoll]":
                found.add(int(link.name))
    return found
