"""A slot that gives each call an asyncio task, and cancels it like a plain one (I37)."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import Context
from typing import Any, override

import anyio

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.worker.call_scope import CallScope
from chronosdb.client.worker.endings import UNFINISHED
from chronosdb.client.worker.handler import Handler, Middleware
from chronosdb.client.worker.slot import UNWIND_S, Slot


class AsyncioSlot(Slot):
    """Runs each call in a new task, and cancels it once, through a `CallScope`, so that it can clean up.

    Programs keep state by the current task, as SQLAlchemy's `async_scoped_session` does. The task is
    outside the worker's cancel scopes, so the worker's cancellation reaches it only through the slot.
    """

    def __init__(
        self,
        handler: Handler,
        middleware: Sequence[Middleware],
        db: Client,
        new_bridge: Callable[[], Bridge],
        scope_type: type[CallScope],
    ) -> None:
        super().__init__(handler, middleware, db, new_bridge)
        self._scope_type = scope_type
        #: The worker's task, which waits for that of each call.
        self._parent = _current_task()
        self._loop = self._parent.get_loop()
        #: The scope around the calls, with their middleware.
        self._call = call = scope_type(self._parent)
        layers = self.invoke
        self.invoke = lambda event: call.run(layers(event))
        #: The scopes around the handler itself, inside any async middleware.
        self._handler_scopes: set[CallScope] = set()
        #: Whether the latest call has ended, and `catch` has recorded how.
        self._has_ended = False
        #: Wakes the worker's task one round of the event loop sooner than `asyncio.wait` would.
        self._end: asyncio.Future[None] = self._loop.create_future()
        self._end.set_result(None)

    @override
    def calling(self) -> AbstractContextManager[object]:
        return nullcontext()

    @override
    def start(self, context: Context, call: Coroutine[Any, Any, None]) -> Awaitable[None] | None:
        self._has_ended = False
        # A call that never waits ends in here, without a round of the event loop.
        task = asyncio.Task(self._enclose(call), loop=self._loop, context=context, eager_start=True)
        return None if self._has_ended else self._finish(task)

    @override
    def is_cancellation(self, error: BaseException) -> bool:
        is_ours = self._call.cancel_called or self._parent.cancelling() > 0
        return is_ours and isinstance(error, asyncio.CancelledError)

    async def _enclose(self, call: Coroutine[Any, Any, None]) -> None:
        scope = self._call
        scope.enter(_current_task())
        try:
            await call
        except KeyboardInterrupt:
            # Leave the event loop from this task, not from the worker's.
            with anyio.CancelScope(shield=True):
                await asyncio.sleep(0)
            raise
        finally:
            scope.leave()
            if not self._end.done():
                self._end.set_result(None)
        self.ending = max(self.ending, scope.ending)
        self._has_ended = True

    async def _finish(self, task: asyncio.Task[None]) -> None:
        """Wait for the end of a call's task, and pass the worker's cancellation on to it."""
        try:
            self._end = self._loop.create_future()
            await self._end
        except asyncio.CancelledError as cancellation:
            self.cancellation = cancellation
            if self.event is not None:
                # `asyncio.run` ends by cancelling all tasks. Unlike anyio, it gives no message.
                self._shut_down(is_cancelled=not cancellation.args and task.cancelling() > 0)
            while not task.done():
                with anyio.CancelScope(shield=True), suppress(asyncio.CancelledError):
                    await asyncio.wait([task])
            # Ctrl-C has left the event loop already. Raising it again would abort the cleanup.
            if not self._has_ended and (
                task.cancelled() or isinstance(task.exception(), KeyboardInterrupt)
            ):
                raise
        if not self._has_ended:
            task.result()

    def _shut_down(self, *, is_cancelled: bool) -> None:
        """Cancel the running call, unless it `is_cancelled` already or has timed out."""
        if self.cause:
            if self._handler_scopes and not self._call.cancel_called:
                self._call.insist_at(anyio.current_time() + UNWIND_S)
        elif is_cancelled:
            self._call.let_unwind()
        else:
            self._call.cancel()
        self.cause = self.cause or "shutdown"

    @override
    def _cancel(self) -> None:
        self._call.cancel()

    @override
    def _interrupt(self, now_s: float) -> None:
        """Cancel the handler. The time of its middleware begins once it has unwound."""
        for scope in self._handler_scopes or (self._call,):
            scope.cancel()

    @override
    async def _limited(self, event: Delivery) -> object:
        if self.cause:
            return await self._refuse()
        task = _current_task()
        scope = self._scope_type(task)
        with scope.outer, scope.inner:
            self._handler_scopes.add(scope)
            try:
                result = await scope.run(self._direct(event))
                if scope.ending not in UNFINISHED:
                    return result
            except asyncio.CancelledError as cancellation:
                if not scope.cancel_called:
                    raise
                self.interrupted(cancellation)
            finally:
                self._handler_scopes.remove(scope)
                if scope.cancel_called:
                    self.ending = max(self.ending, scope.ending)
                    self._call.insist_at(anyio.current_time() + UNWIND_S)
        if task.cancelling() > scope.other_requests:
            raise asyncio.CancelledError
        return await self._refuse()


def _current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task
