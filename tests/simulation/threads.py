"""Deterministic worker threads that yield to the event loop at disk calls.

A worker pauses for a random virtual time before a disk call, so the loop can run between a write
and its fsync, as with real threads. Only one thread runs at a time, and virtual time alone decides
the order.
"""

import errno
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, TypeVar, TypeVarTuple, final

import trio

from chronosdb.node.runtime.disk.loop_reads import ReadNeeded
from chronosdb.testing.memory_disk import PowerCut
from chronosdb.testing.threads import report_later, report_now
from tests.simulation.leaping_clock import sleep

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

#: The delay in seconds after which to resume a paused worker, or None if it has finished.
_Turn = float | None
_END: Final = None


@final
class SteppedThreads:
    """A simulated implementation of `chronosdb.node.runtime.environment.Threads`.

    `delay_s` returns the duration of each disk call; 0 means no pause. If `delay_s` is None, or
    while `is_instant` returns True, work runs inline without threads.
    """

    def __init__(
        self, delay_s: Callable[[str], float] | None, is_instant: Callable[[], bool] = bool
    ) -> None:
        self._delay_s = delay_s
        self._is_instant = is_instant if delay_s else lambda: True
        #: Returns how long the event loop's next read stalls.
        self.stall_s: Callable[[], float] = float
        self.has_async_fsync = True
        #: The share of a core that the node appears to use. Its work still takes no time.
        self.cpu_load = 0.0
        self._killed = False
        self._commit = trio.CancelScope()
        #: The running worker, or None while the event loop runs.
        self._current: _Worker | None = None
        self._idle: list[_Worker] = []
        #: Busy workers, each with the cancel scope of its waiting task.
        self._busy: dict[_Worker, trio.CancelScope] = {}

    async def run(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function` in a worker. Only `kill` interrupts it; cancellation does not."""
        await trio.lowlevel.checkpoint()
        self._need_process()
        if self._is_instant():
            return function(*args)
        worker = self._idle.pop() if self._idle else _Worker()
        with trio.CancelScope(shield=True) as scope:
            self._busy[worker] = scope
            turn = self._resume(worker, lambda: function(*args))
            while turn is not None:
                await sleep(turn)
                self._need_process()
                turn = self._resume(worker)
        del self._busy[worker]
        self._idle.append(worker)
        result: T = worker.result()
        return result

    async def run_urgent(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function` at once, or in a worker if disk calls take time and can be interrupted."""
        if not self._is_instant():
            return await self.run(function, *args)
        self._need_process()
        return function(*args)

    def start_commit(self, write, done, *, block):
        self._need_process()
        if block and self._is_instant():
            report_now(write, done)
        else:
            self._commit = report_later(partial(self.run, write), done)

    def process_cpu_s(self) -> float:
        return self.loop_cpu_s()

    def loop_cpu_s(self) -> float:
        return self.cpu_load * trio.current_time()

    def can_start_sync(self) -> bool:
        return self.has_async_fsync

    def start_sync(self, file, done) -> bool:
        """Sync a file in a task that, like the kernel's worker, the node cannot cancel."""
        report_later(partial(self.run_urgent, file.fdatasync), done)
        return True

    def read_on_loop(self, read: Callable[[], None]) -> None:
        """Make a read at once, unless `stall_s` says that it has to wait."""
        if stall_s := self.stall_s():
            raise ReadNeeded(partial(self._complete_read, read, stall_s))
        read()

    async def _complete_read(self, read: Callable[[], None], stall_s: float) -> None:
        self._need_process()
        read()  # First, so that the result is as old as it can be when it is used.
        await sleep(stall_s)

    def on_disk_call(self, call: str) -> None:
        """Pause the running worker, if any. The disk calls this before each operation."""
        worker = self._current
        if worker is None or self._delay_s is None:
            return
        if delay_s := self._delay_s(call):
            worker.stop(delay_s)

    def kill(self) -> None:
        """Fail each paused worker's disk call, and make the waiting tasks cancellable."""
        self._killed = True
        for worker, scope in self._busy.items():
            worker.killed = True
            while self._resume(worker) is not None:
                pass
            worker.end()
            scope.shield = False
        self._busy.clear()
        self._commit.cancel()
        self.close()

    @property
    def is_busy(self) -> bool:
        """Whether a job has begun and not ended."""
        return bool(self._busy)

    def close(self) -> None:
        """Stop the threads, which must all be idle."""
        assert not self._busy, "a worker is still busy"
        while self._idle:
            self._idle.pop().end()

    def _need_process(self) -> None:
        if self._killed:
            raise PowerCut(errno.EIO, "the process is gone")

    def _resume(self, worker: _Worker, work: Callable[[], object] | None = None) -> _Turn:
        self._current = worker
        try:
            return worker.resume(work)
        finally:
            self._current = None


@final
class _Worker:
    """A thread that runs only while `resume` is waiting for it."""

    def __init__(self) -> None:
        #: Whether the simulated process was killed.
        self.killed = False
        self._inbox: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._turns: SimpleQueue[_Turn] = SimpleQueue()
        self._value: Any = None
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._live, daemon=True)
        self._thread.start()

    def resume(self, work: Callable[[], object] | None) -> _Turn:
        """Start `work` or continue the current work, until it pauses or finishes."""
        self._inbox.put(work)
        return self._turns.get()

    def stop(self, delay_s: float) -> None:
        """Yield to the event loop. Called in the worker thread."""
        self._turns.put(delay_s)
        self._inbox.get()
        if self.killed:
            raise PowerCut(errno.EIO, "the process is gone")

    def result(self) -> Any:
        """Return the work's result, or raise its exception."""
        value = self._value
        error = self._error
        self._value = self._error = None
        if error is not None:
            raise error
        return value

    def end(self) -> None:
        self._inbox.put(_END)
        self._thread.join()

    def _live(self) -> None:
        while (work := self._inbox.get()) is not None:
            try:
                self._value = work()
            except BaseException as error:  # noqa: BLE001 - re-raised by `result`
                self._error = error
            self._turns.put(None)
