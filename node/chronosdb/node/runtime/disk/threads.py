"""A minimal thread pool for blocking work, costing one wakeup in each direction per call.

Trio's pool doubles the interpreter time per call (a limiter checkpoint, a context copy, a lock and
a result task), which adds directly to the latency of a single publish.

Besides calls from tasks, the pool serves two needs of callbacks: the journal's commits, and the
reads that `loop_reads.py` describes.
"""

import logging
import os
import queue
import select
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio

from chronosdb.node.runtime.disk.async_fsync import AsyncFsync, OnEnded
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded
from chronosdb.node.runtime.loop.driver import current_driver
from chronosdb.node.runtime.loop.poller import current_poller
from chronosdb.wal.disk import File

logger = logging.getLogger(__name__)


#: Maximum concurrent calls; further calls wait.
_THREADS: Final = 40
#: How long the event loop blocks for a read in an attempt, before it abandons the attempt.
_READ_MS: Final = 20
#: How long the event loop blocks for a read that a task awaits.
_AWAITED_READ_MS: Final = 5
#: The longest time for which the event loop blocks for a commit.
COMMIT_BLOCK_MS: Final = 5
#: How long the event loop pauses after starting a slow commit, so that the thread can reach its
#: fsync. Beside a busy event loop, the thread would wait one switch interval for the GIL before its
#: write, and another after it.
_HEAD_START_S: Final = 0.00005
#: How long a thread may hold the GIL while another waits. With the default of 5 ms, checkpoint
#: threads delay the event loop, and a busy loop delays threads that return from fsync.
_SWITCH_INTERVAL_S: Final = 0.0005
#: What a thread writes to its eventfd or pipe when a call has ended.
_ENDED: Final = (1).to_bytes(8, sys.byteorder)
_NO_ASYNC_FSYNC: Final = (
    "asynchronous fsync is unavailable (%s), so commits use a thread; allow the system call, or"
    " set async_fsync = false to silence this warning"
)


def shorten_switch_interval() -> None:
    """Shorten the GIL switch interval, so threads and the event loop barely delay each other."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)


class WorkerThreads:
    """A pool of OS threads. Use it only from the event loop's thread."""

    def __init__(self, *, async_fsync: bool = False) -> None:
        self._kernel: AsyncFsync | None = None
        if async_fsync and (driver := current_driver()) is not None:
            try:
                self._kernel = AsyncFsync(driver.poller)
            except OSError as error:
                logger.warning(_NO_ASYNC_FSYNC, error.strerror)
        elif async_fsync:
            logger.warning(_NO_ASYNC_FSYNC, "it needs Linux and /proc")
        self._slots = trio.Semaphore(_THREADS)
        #: Idle threads, most recently used last. Invariant: every other thread is running a call.
        self._idle: list[_Worker] = []
        #: The thread that is making a slow read for the event loop, until we see that read end.
        #: There is at most one, so that a hung disk holds one thread however many requests need the
        #: disk.
        self._reader: _Worker | None = None
        self._is_reader_awaited = False
        #: Lets the tasks that wait for slow reads go one at a time.
        self._waiting_reads = trio.Lock()
        #: The thread for commits, and the commit under way.
        self._committer: _Worker | None = None
        self._commit: tuple[_Call, OnEnded] | None = None

    async def run[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function(*args)` in a thread and wait for it to finish, even if cancelled."""
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            self._slots.acquire_nowait()
        except trio.WouldBlock:
            await self._slots.acquire()
        try:
            return await self._run(function, args)
        finally:
            self._slots.release()

    async def run_urgent[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Like `run`, but beyond the limit on threads. Only a few tasks may use this."""
        return await self._run(function, args)

    def start_commit(self, write: Callable[[], None], done: OnEnded, *, block: bool) -> None:
        """Run `write` in a thread of its own; see `Threads.start_commit`."""
        if self._committer is None:
            self._committer = _Worker()
            current_poller().add(self._committer.ended_fd, self._report, edge_triggered=False)
        assert self._commit is None
        call = _Call(write, ())
        self._commit = call, done
        self._committer.start(call)
        if block:
            self._report(COMMIT_BLOCK_MS)
        else:
            select.select((), (), (), _HEAD_START_S)  # `time.sleep` fails under libfaketime.

    def _report(self, block_ms: int = 0) -> bool:
        """Call the commit's `done` if it ends within `block_ms`. Return True, for the poller."""
        assert self._committer is not None
        if self._commit is not None and self._committer.has_ended(block_ms):
            call, done = self._commit
            self._commit = None
            done(call.error)
        return True

    def loop_cpu_s(self) -> float:
        """Return the CPU time that the event loop's thread has used."""
        return time.thread_time()

    def process_cpu_s(self) -> float:
        """Return the CPU time that all threads have used."""
        return time.process_time()

    def can_start_sync(self) -> bool:
        """Tell whether the kernel syncs files asynchronously."""
        return self._kernel is not None

    def start_sync(self, file: File, done: OnEnded) -> bool:
        """Have the kernel sync a file. If it refuses, return False, and never ask it again."""
        assert self._kernel is not None
        try:
            self._kernel.start(file.fd, done)
        except OSError as error:
            self._kernel = None
            logger.warning(_NO_ASYNC_FSYNC, error.strerror)
            return False
        return True

    def read_on_loop(self, read: Callable[[], None]) -> None:
        """Run `read` in a thread, and block the event loop for it briefly.

        Raises:
            ReadNeeded: the read is still running, or an earlier slow read kept it from starting.
                Awaiting the exception's `read` completes it.
        """
        call = _Call(read, ())
        if not (self._collect_reader() and self._start_read(call, _READ_MS)):
            raise ReadNeeded(partial(self._complete_read, call))
        call.outcome()

    def _collect_reader(self) -> bool:
        """Mark the thread of a finished slow read as idle. Return whether no slow read is left."""
        if self._reader is not None and not self._is_reader_awaited and self._reader.has_ended(0):
            self._idle.append(self._reader)
            self._reader = None
        return self._reader is None

    def _start_read(self, call: _Call, block_ms: int) -> bool:
        """Start a read in a thread, and return whether it ended within `block_ms`."""
        worker = self._idle.pop() if self._idle else _Worker()
        call.is_started = True
        worker.start(call)
        if has_ended := worker.has_ended(block_ms):
            self._idle.append(worker)
        else:
            self._reader = worker
        return has_ended

    async def _complete_read(self, call: _Call) -> None:
        """Wait for a read that raised ReadNeeded. If it has not started, start it in its turn."""
        async with self._waiting_reads:
            await self._wait_for_reader()
            if not (call.is_started or self._start_read(call, _AWAITED_READ_MS)):
                await self._wait_for_reader()
        call.outcome()

    async def _wait_for_reader(self) -> None:
        """Wait, without blocking the event loop, until no slow read is running."""
        while not self._collect_reader():
            assert self._reader is not None
            self._is_reader_awaited = True
            try:
                await trio.lowlevel.wait_readable(self._reader.ended_fd)
            finally:
                self._is_reader_awaited = False

    async def _run[T](self, function: Callable[..., T], args: tuple[Any, ...]) -> T:
        worker = self._idle.pop() if self._idle else _Worker()
        call = _Call(function, args)
        worker.start(call)
        await worker.wait()
        # Skipped if the event loop crashed, because the call may still be running.
        self._idle.append(worker)
        try:
            result: T = call.outcome()
            return result
        finally:
            del call  # Break the cycle between this frame, the call and its error's traceback.


class _Call:
    """A function call and its outcome."""

    __slots__ = ("_args", "_function", "_result", "error", "is_started")

    def __init__(self, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._function = function
        self._args = args
        self._result: Any = None
        self.error: BaseException | None = None
        self.is_started = False

    def run(self) -> None:
        """Call the function and store its result or exception."""
        try:
            self._result = self._function(*self._args)
        except BaseException as error:  # noqa: BLE001 - re-raised in the waiting task
            self.error = error

    def outcome(self) -> Any:
        """Return the function's result, or raise its exception."""
        if self.error is not None:
            raise self.error
        return self._result


class _Worker:
    """A thread that exits when this object is garbage collected."""

    def __init__(self) -> None:
        self._calls = queue.SimpleQueue[_Call | None]()
        #: Readable when a call has finished. Closed by the thread, which may outlive this object.
        self.ended_fd: int
        self.ended_fd, signal_fd = (os.eventfd(0),) * 2 if hasattr(os, "eventfd") else os.pipe()
        self._ended = select.poll()
        self._ended.register(self.ended_fd, select.POLLIN)
        # The thread must not reference this object, or neither would ever end.
        thread = threading.Thread(
            target=_serve,
            args=(self._calls, self.ended_fd, signal_fd),
            name="chronosdb worker",
            daemon=True,
        )
        thread.start()

    def __del__(self) -> None:
        self._calls.put(None)

    def start(self, call: _Call) -> None:
        """Start a call in this idle worker."""
        self._calls.put(call)

    def has_ended(self, block_ms: int) -> bool:
        """Return whether the call ends within `block_ms`. After True, the worker is idle."""
        return bool(self._ended.poll(block_ms) and os.read(self.ended_fd, len(_ENDED)))

    async def wait(self) -> None:
        """Wait for the end of the call, even if cancelled."""
        try:
            await trio.lowlevel.wait_readable(self.ended_fd)
        except trio.Cancelled:  # Disk I/O cannot be cancelled; trio re-raises at the next await.
            with trio.CancelScope(shield=True):
                await trio.lowlevel.wait_readable(self.ended_fd)
        os.read(self.ended_fd, len(_ENDED))


def _serve(calls: queue.SimpleQueue[_Call | None], ended_fd: int, signal_fd: int) -> None:
    """Run a worker thread: make each queued call and signal its end, until None arrives."""
    while (call := calls.get()) is not None:
        call.run()
        del call  # An idle thread must not keep the call alive.
        os.write(signal_fd, _ENDED)
    os.close(ended_fd)
    if signal_fd != ended_fd:
        os.close(signal_fd)


def start_daemon(name: str, work: Callable[[], None]) -> None:
    """Run `work` in a thread that needs no event loop, and that the process does not wait for."""
    threading.Thread(target=work, name=f"chronosdb {name}", daemon=True).start()
