"""Tasks that other threads start on an event loop.

anyio's `BlockingPortal` makes two round trips between the threads for each call. This portal makes
one, and takes no lock, so that signal handlers and finalizers can use it.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import copy_context
from functools import partial
from typing import Any

import anyio
from anyio.abc import TaskGroup
from anyio.lowlevel import current_token

from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.runtime.errors import client_closed, client_forked
from chronosdb.client.runtime.seams import this_thread
from chronosdb.client.runtime.threads import Promise, anyio_scheduler, loop_scheduler


class Call[T]:
    """One call of an async function on behalf of another thread."""

    __slots__ = ("_function", "_scope", "is_cancelled", "result")

    def __init__(self, function: Callable[[], Awaitable[T]]) -> None:
        self.result: Promise[T] = Promise()
        self.is_cancelled = False
        self._function = function
        self._scope: anyio.CancelScope | None = None

    async def run(self) -> None:
        """Call the function and store its outcome, unless the call was cancelled."""
        if self.result.done:
            return
        try:
            with anyio.CancelScope() as self._scope:
                value = await self._function()
        except Exception as error:  # noqa: BLE001 - raised in the calling thread
            self.result.fail(error)
        else:
            # Resolve as the last step, so that the woken thread does not have to wait for the GIL.
            if not self.result.done:
                self.result.resolve(value)

    def cancel(self) -> None:
        """Cancel the call, so that its result is ConnectionLost. Runs on the event loop."""
        self.is_cancelled = self.is_cancelled or not self.result.done
        self.result.fail(client_closed())
        if self._scope is not None:
            self._scope.cancel()


class Portal:
    """An entry to an event loop for other threads, created by `open_portal`."""

    def __init__(self, tasks: TaskGroup) -> None:
        self._tasks = tasks
        self._schedule = loop_scheduler()
        self._defer = anyio_scheduler()
        self._loop = current_token().native_token
        #: On asyncio, calls run in native tasks, which cost half as much as those of a task group.
        self._native: dict[Call[Any], asyncio.Task[None]] = {}
        self._process = os.getpid()
        self._thread = this_thread()
        self._closed = False
        self._calls: set[Call[Any]] = set()
        #: The calls that `close` does not cancel, each with a function that ends it gracefully.
        self.finishers: dict[Call[Any], Callable[[], Awaitable[None]]] = {}

    @property
    def forked(self) -> bool:
        """Whether the event loop belongs to an ancestor of this process."""
        return self._process != os.getpid()

    @property
    def can_wait(self) -> bool:
        """Whether the event loop can make progress while the calling thread blocks."""
        return not (
            self._closed or self.forked or sys.is_finalizing() or this_thread() == self._thread
        )

    def soon(self, callback: Callable[[], object]) -> None:
        """Schedule `callback` on the event loop, if the loop still runs in this process."""
        if not self.forked:
            self._schedule(callback)

    def defer(self, callback: Callable[[], object]) -> None:
        """As `soon`, for a callback that uses anyio."""
        if not self.forked:
            self._defer(callback)

    def start(self, call: Call[Any]) -> None:
        """Start `call` in a new task, or raise ConnectionLost if the portal is unusable."""
        self._calls.add(call)  # Before the check, so that a concurrent `abort` cannot miss it.
        if self.can_wait:
            # The task gets the caller's context variables. Unlike asyncio, trio would not pass them.
            self._schedule(partial(copy_context().run, self._spawn, call))
            return
        self._calls.discard(call)
        raise self.refusal()

    def refusal(self) -> Exception:
        """Return the error for a thread for which `can_wait` is false."""
        if self.forked:
            return client_forked()
        if self._closed or sys.is_finalizing():
            return client_closed()
        return RuntimeError(
            "a blocking client call on the client's own event loop would deadlock;"
            " await the async method instead, such as send for send_sync"
        )

    async def close(self) -> None:
        """Cancel the ordinary calls, then end those in `finishers` gracefully, newest first.

        Raise the first error with which one of the latter has ended.
        """
        self._closed = True
        for call in self._calls.copy() - self.finishers.keys():
            call.cancel()
        finishing = self.finishers.copy()
        for finish in reversed(finishing.values()):
            await finish()
        for call in finishing:
            # Skip a cancelled call. Its thread was just entering the block, and raises the error
            # itself.
            if call.result.error is not None and not call.is_cancelled:
                raise call.result.error

    async def abort(self) -> None:
        """Cancel all calls, reject new ones, and wait for their tasks."""
        self._closed = True
        for call in self._calls.copy():
            call.cancel()
        if self._native:
            with anyio.CancelScope(shield=True):
                await asyncio.wait(self._native.values())

    def _spawn(self, call: Call[Any]) -> None:
        if self._closed:
            return
        if isinstance(self._loop, asyncio.AbstractEventLoop):
            self._native[call] = self._loop.create_task(self._run(call))
        else:
            self._tasks.start_soon(self._run, call)

    async def _run(self, call: Call[Any]) -> None:
        await call.run()
        self._calls.discard(call)
        self._native.pop(call, None)


@asynccontextmanager
async def open_portal() -> AsyncIterator[Portal]:
    """Yield a portal to the running event loop, and close it when the block ends."""
    async with background_tasks() as tasks:
        portal = Portal(tasks)
        try:
            yield portal
            await portal.close()
        finally:
            await portal.abort()
