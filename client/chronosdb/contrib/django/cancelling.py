"""Cancels an `async def` task that is stopped, times out or is interrupted (I37).

Such a task runs on an event loop of its own, below a thread of the worker. The worker cannot cancel
a thread, so its middleware passes the cancellation on.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from chronosdb.client import Job, interruptible

_log: Final = logging.getLogger("chronosdb.worker")

#: How long a cancelled task may clean up, as any handler may. It is then cancelled repeatedly.
_UNWIND_S: Final = 3.0
_INSIST_EVERY_S: Final = 0.001

CANCELLER: Final = ContextVar["Canceller | None"]("chronosdb.django.canceller", default=None)


class Stopped(Exception):
    """The task was cancelled because its event was stopped."""


class Interrupted(Exception):
    """The task was cancelled by its timeout or by a shutdown. The worker settles its event."""


async def cancel_async_tasks(job: Job, call_next: Callable[[], Awaitable[object]]) -> None:
    """Worker middleware: pass the end of a call on to its task, and wait for that to clean up."""
    CANCELLER.set(canceller := Canceller(job))
    try:
        await call_next()
    except TimeoutError, asyncio.CancelledError:
        await canceller.interrupt()
        raise


class Canceller:
    """Connects the worker's event loop with that of one call's task."""

    def __init__(self, job: Job) -> None:
        self._event = job.event
        self._worker_loop = asyncio.get_running_loop()
        self._interrupted: Future[None] = Future()
        #: Once a task has begun: the futures of its end, and of a request to stop it.
        self._ended: Future[None] | None = None
        self._watch: Future[bool] | None = None
        #: The task while it runs, and the exception that takes the place of its cancellation.
        self._task: asyncio.Task[object] | None = None
        self._cause: type[Stopped | Interrupted] | None = None

    async def interrupt(self) -> None:
        """On the worker's loop: cancel the task if there is one, and wait until it has ended."""
        self._interrupted.set_result(None)
        if self._ended is not None:
            await asyncio.shield(asyncio.wrap_future(self._ended))

    def ignore_stops(self) -> None:
        """Leave stops to the task, which has its event and can ask for them."""
        if self._watch is not None:
            self._watch.cancel()

    async def run(self, function: Callable[[], Awaitable[object]]) -> object:
        """On the task's loop: await `function()`. Raises Stopped or Interrupted if it is cancelled."""
        loop = asyncio.get_running_loop()

        def cancel_soon(signal: Future[None] | Future[bool]) -> None:
            with suppress(RuntimeError):  # The loop is closed, so the task has ended.
                loop.call_soon_threadsafe(self._cancel, signal)

        self._ended = ended = Future[None]()
        self._task = asyncio.current_task()
        self._interrupted.add_done_callback(cancel_soon)
        try:
            if self._interrupted.done():
                raise Interrupted
            waiting = self._event.wait_for_stop()
            self._watch = asyncio.run_coroutine_threadsafe(waiting, self._worker_loop)
            self._watch.add_done_callback(cancel_soon)
            with interruptible():
                return await self._attempt(function)
        finally:
            self._task = None
            self.ignore_stops()
            ended.set_result(None)

    async def _attempt(self, function: Callable[[], Awaitable[object]]) -> object:
        try:
            value = await function()
        except (Exception, asyncio.CancelledError) as error:
            if self._cause is None:
                raise
            if isinstance(error, Exception):
                _log.exception("task %r has failed after its cancellation", self._event.message_id)
            raise self._cause from error
        if self._cause is not None:
            raise self._cause
        return value

    def _cancel(self, signal: Future[None] | Future[bool]) -> None:
        if self._task is None or self._cause is not None or signal.cancelled():
            return
        self._cause = Interrupted if signal is self._interrupted else Stopped
        self._task.cancel()
        self._task.get_loop().call_later(_UNWIND_S, self._cut_short)

    def _cut_short(self) -> None:
        if self._task is not None:
            message = "task %r was cancelled, and its cleanup was cut short after %g s"
            _log.warning(message, self._event.message_id, _UNWIND_S)
            self._insist()

    def _insist(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task.get_loop().call_later(_INSIST_EVERY_S, self._insist)
