"""A minimal thread pool for blocking work, costing one wakeup in each direction per call.

Trio's pool doubles the interpreter time per call (a limiter checkpoint, a context copy, a lock and
a result task), which adds directly to the latency of a single publish.
"""

from __future__ import annotations

import os
import queue
import select
import sys
import threading
from collections.abc import Callable
from typing import Any, Final, TypeVar, TypeVarTuple

import trio

from chronosdb.node.runtime.loop_reads import ReadStalled
from chronosdb.node.runtime.same_cpu import SameCpu

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

#: Maximum concurrent calls; further calls wait.
_THREADS: Final = 40
#: How long the event loop stands still for work that is expected to be brief.
_INLINE_MS: Final = 5
#: The same for a read whose caller has to start over if it takes longer.
_READ_MS: Final = 20
#: How long a thread may hold the GIL while another waits. With the default of 5 ms, checkpoint
#: threads delay the event loop, and a busy loop delays threads that return from fsync.
_SWITCH_INTERVAL_S: Final = 0.0005


def shorten_switch_interval() -> None:
    """Shorten the GIL switch interval, so threads and the event loop barely delay each other."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)


class WorkerThreads:
    """A pool of OS threads. Use it only from the event loop's thread."""

    def __init__(self) -> None:
        self._slots = trio.Semaphore(_THREADS)
        #: Idle threads, most recently used last. Invariant: every other thread is running a call.
        self._idle: list[_Worker] = []
        #: The thread of the last read that outlasted `read_briefly`, until it is seen to end.
        self._stalled: _Worker | None = None
        self._watching_stalled = trio.Lock()

    async def run(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function(*args)` in a thread and wait for it to finish, even if cancelled."""
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            self._slots.acquire_nowait()
        except trio.WouldBlock:
            await self._slots.acquire()
        try:
            return await self._run(function, args, 0)
        finally:
            self._slots.release()

    async def run_urgent(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function(*args)` in a thread beyond the limit. Only a few tasks may do this."""
        return await self._run(function, args, 0)

    async def run_inline(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function(*args)` as `run_urgent` does, but block for the first few milliseconds.

        The thread then has the interpreter and the loop's CPU to itself, and its end costs no pass
        of the event loop.
        """
        return await self._run(function, args, _INLINE_MS)

    def read_briefly(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function(*args)` in a thread, and block for it briefly.

        Raises:
            ReadStalled: it, or an earlier read, has not returned. Its result is discarded.
        """
        is_watched = self._watching_stalled.locked()
        if self._stalled is not None and (is_watched or not self._stalled.has_ended(0)):
            raise ReadStalled(self._wait_for_stalled)
        worker = self._stalled or (self._idle.pop() if self._idle else _Worker())
        call, self._stalled = _Call(function, args), worker
        if not worker.start(call, _READ_MS):
            raise ReadStalled(self._wait_for_stalled)
        self._stalled = None
        self._idle.append(worker)
        result: T = call.outcome()
        return result

    async def _wait_for_stalled(self) -> None:
        async with self._watching_stalled:
            if self._stalled is not None:
                await trio.lowlevel.wait_readable(self._stalled.ended_fd)
                self._stalled.has_ended(0)
                self._idle.append(self._stalled)
                self._stalled = None

    async def _run(self, function: Callable[..., T], args: tuple[Any, ...], block_ms: int) -> T:
        worker = self._idle.pop() if self._idle else _Worker()
        call = _Call(function, args)
        if not worker.start(call, block_ms):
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

    __slots__ = ("_args", "_error", "_function", "_result", "same_cpu")

    def __init__(self, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._function = function
        self._args = args
        self._result: Any = None
        self._error: BaseException | None = None
        #: Set if the caller blocks for the call.
        self.same_cpu: SameCpu | None = None

    def run(self) -> None:
        """Call the function and store its result or exception."""
        try:
            self._result = self._function(*self._args)
        except BaseException as error:  # noqa: BLE001 - re-raised in the waiting task
            self._error = error

    def outcome(self) -> Any:
        """Return the function's result, or raise its exception."""
        if self._error is not None:
            raise self._error
        return self._result


class _Worker:
    """A thread that exits when this object is garbage collected."""

    def __init__(self) -> None:
        self._calls = queue.SimpleQueue[_Call | None]()
        #: Readable when a call has finished. Closed by the thread, which may outlive this object.
        self.ended_fd = os.eventfd(0)
        self._ended = select.poll()
        self._ended.register(self.ended_fd, select.POLLIN)
        # The thread must not reference this object, or neither would ever end.
        thread = threading.Thread(
            target=_serve, args=(self._calls, self.ended_fd), name="chronosdb worker", daemon=True
        )
        thread.start()
        assert thread.native_id is not None
        self._thread_id = thread.native_id

    def __del__(self) -> None:
        self._calls.put(None)

    def start(self, call: _Call, block_ms: int) -> bool:
        """Start a call in this idle worker, and return whether it has ended within `block_ms`."""
        if not block_ms:
            self._calls.put(call)
            return False
        call.same_cpu = same_cpu = SameCpu(self._thread_id)
        self._calls.put(call)
        try:
            return self.has_ended(block_ms)
        finally:
            same_cpu.caller_resumed()

    def has_ended(self, block_ms: int) -> bool:
        """Return whether the call ends within `block_ms`. After True, the worker is idle."""
        return bool(self._ended.poll(block_ms) and os.eventfd_read(self.ended_fd))

    async def wait(self) -> None:
        """Wait for the end of the call."""
        try:
            await trio.lowlevel.wait_readable(self.ended_fd)
        except trio.Cancelled:  # Disk I/O cannot be cancelled; trio re-raises at the next await.
            with trio.CancelScope(shield=True):
                await trio.lowlevel.wait_readable(self.ended_fd)
        os.eventfd_read(self.ended_fd)


def _serve(calls: queue.SimpleQueue[_Call | None], ended_fd: int) -> None:
    while (call := calls.get()) is not None:
        if (same_cpu := call.same_cpu) is None:
            call.run()
        else:
            same_cpu.worker_began()
            call.run()
            same_cpu.worker_ends()
        del call  # An idle thread must not keep the call alive.
        os.eventfd_write(ended_fd, 1)
    os.close(ended_fd)
