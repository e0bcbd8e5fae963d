"""Threads for blocking work: a few that stay, so that handing work over costs one wake-up each way.

What trio's own pool does besides for each call (a limiter's turn of the loop, a copied context, a lock,
a task that passes the result on) takes as much of the interpreter again, and a single publish waits for it.
"""

from __future__ import annotations

import os
import queue
import sys
import threading
from collections.abc import Callable
from typing import Any, Final, TypeVar, TypeVarTuple

import trio

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

#: Calls at one time; more wait.
_THREADS: Final = 40
#: How long a thread may go on while another one wants to run Python. By default that is 5 ms, and for so
#: long the event loop waits for a checkpoint's thread, and who comes back from an fsync for a busy loop.
_SWITCH_INTERVAL_S: Final = 0.0005


def shorten_switch_interval() -> None:
    """From now on, in the whole process: no thread keeps the event loop, or it them, for milliseconds."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)


class WorkerThreads:
    """Real threads. Only the event loop's thread touches what is in here."""

    def __init__(self) -> None:
        self._places = trio.Semaphore(_THREADS)
        #: Threads with nothing to do, the last used last. Invariant: the others each have a call.
        self._idle: list[_Worker] = []

    async def run(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """`function(*args)` beside the event loop; not abandoned on cancellation."""
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            self._places.acquire_nowait()
        except trio.WouldBlock:
            await self._places.acquire()
        try:
            worker = self._idle.pop() if self._idle else _Worker()
            call = _Call(function, args)
            await worker.run(call)
            # Not after a crash of the event loop: nobody will know when the call has ended.
            self._idle.append(worker)
        finally:
            self._places.release()
        try:
            result: T = call.outcome()
            return result
        finally:
            del call  # else this frame, the call and its error's traceback hold one another


class _Call:
    """Work, and what came of it."""

    __slots__ = ("_args", "_error", "_function", "_result")

    def __init__(self, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._function = function
        self._args = args
        self._result: Any = None
        self._error: BaseException | None = None

    def run(self) -> None:
        """In a thread."""
        try:
            self._result = self._function(*self._args)
        except BaseException as error:  # noqa: BLE001 - raised again by who waits
            self._error = error

    def outcome(self) -> Any:
        """What it returned; raises what it raised."""
        if self._error is not None:
            raise self._error
        return self._result


class _Worker:
    """A thread that ends with this object."""

    def __init__(self) -> None:
        self._calls = queue.SimpleQueue[_Call | None]()
        #: Readable when a call has ended. The thread closes it, for it may outlast this object.
        self._ended_fd = os.eventfd(0)
        # It must not hold this object, else neither would ever end.
        threading.Thread(
            target=_serve, args=(self._calls, self._ended_fd), name="chronosdb worker", daemon=True
        ).start()

    def __del__(self) -> None:
        self._calls.put(None)

    async def run(self, call: _Call) -> None:
        """One call at a time."""
        self._calls.put(call)
        try:
            await trio.lowlevel.wait_readable(self._ended_fd)
        except trio.Cancelled:  # the disk does not stop either; trio says it again at the next wait
            with trio.CancelScope(shield=True):
                await trio.lowlevel.wait_readable(self._ended_fd)
        os.eventfd_read(self._ended_fd)


def _serve(calls: queue.SimpleQueue[_Call | None], ended_fd: int) -> None:
    """What a thread does."""
    while (call := calls.get()) is not None:
        call.run()
        del call  # an idle thread keeps nothing alive
        os.eventfd_write(ended_fd, 1)
    os.close(ended_fd)
