"""A slot whose calls are cancelled like plain asyncio tasks, and the task that it runs in (I37)."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any, override

import anyio

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.runtime.contexts import start_in
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.worker.call_scope import CallScope
from chronosdb.client.worker.endings import UNFINISHED
from chronosdb.client.worker.handler import Handler, Middleware
from chronosdb.client.worker.slot import UNWIND_S, Slot


class SlotTask:
    """Runs one slot after another in an asyncio task that is outside the worker's cancel scopes.

    The worker's cancellation therefore reaches a call only through its slot. If other code cancels
    that task, a new one takes its place.

    Otherwise the task lasts, because programs keep state by the current task, as SQLAlchemy's
    `async_scoped_session` does. With `is_per_call`, it ends after each call.
    """

    def __init__(self, scope_type: type[CallScope], *, is_per_call: bool) -> None:
        self.scope_type = scope_type
        self.is_per_call = is_per_call
        #: The worker's task, which waits for this one.
        self.parent = _current_task()
        #: Whether the worker has been cancelled, so that no further call may start.
        self.is_cancelled = False
        #: Encloses the slots. It is cancelled only between calls.
        self.scope = anyio.CancelScope()
        self.slot: AsyncioSlot | None = None

    async def run(self, serve: Callable[[], Awaitable[bool]]) -> None:
        """Run `serve` in one task after another, until it returns False."""
        while True:
            self.scope = anyio.CancelScope()
            task = asyncio.create_task(self._serve(serve))
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError as cancellation:
                # `asyncio.run` ends by cancelling all tasks. Unlike anyio, it gives no message.
                self._cancel(has_reached_call=not cancellation.args and task.cancelling() > 0)
                while not task.done():
                    with anyio.CancelScope(shield=True), suppress(asyncio.CancelledError):
                        await asyncio.wait([task])
                # Ctrl-C has left the event loop already. Raising it again would abort the cleanup.
                if not task.cancelled() and not isinstance(task.exception(), KeyboardInterrupt):
                    task.result()
                raise
            if not task.cancelled() and not task.result():
                return

    async def _serve(self, serve: Callable[[], Awaitable[bool]]) -> bool:
        with self.scope:
            return await serve()
        return False

    def _cancel(self, *, has_reached_call: bool) -> None:
        self.is_cancelled = True
        if self.slot is None or self.slot.event is None:
            self.scope.cancel()
        else:
            self.slot.shut_down(is_cancelled=has_reached_call)


class AsyncioSlot(Slot):
    """Cancels a call once, through a `CallScope`, so that it can clean up."""

    def __init__(
        self,
        handler: Handler,
        middleware: Sequence[Middleware],
        db: Client,
        new_bridge: Callable[[], Bridge],
        host: SlotTask,
    ) -> None:
        super().__init__(handler, middleware, db, new_bridge)
        self._host = host
        host.slot = self
        self._task = _current_task()
        self._forget_cancellations()
        self.ends_task = host.is_per_call and self.thread is None
        #: The scope around the calls, with their middleware.
        self._call = call = host.scope_type(self._task)
        layers = self.invoke
        self.invoke = lambda event: call.run(layers(event))
        #: The scopes around the handler itself, inside any async middleware.
        self._handler_scopes: set[CallScope] = set()

    @override
    @contextmanager
    def calling(self) -> Iterator[None]:
        with self._call.outer, self._call.inner:
            yield
        self.ending = max(self.ending, self._call.ending)
        if self._host.is_cancelled:
            self._host.scope.cancel()

    @override
    def start(self, context: Context, call: Coroutine[Any, Any, None]) -> Awaitable[None] | None:
        if self._host.is_cancelled:
            call.close()
            return anyio.sleep_forever()  # Raises the cancellation.
        rest = start_in(context, call)
        return self._finish(rest) if rest or self._task.cancelling() else None

    @override
    def is_cancellation(self, error: BaseException) -> bool:
        is_ours = self._call.cancel_called or self._host.parent.cancelling() > 0
        return is_ours and isinstance(error, asyncio.CancelledError)

    def shut_down(self, *, is_cancelled: bool) -> None:
        """Cancel the running call, unless it `is_cancelled` already or has timed out."""
        if self.cause:
            if self._handler_scopes and not self._call.cancel_called:
                self._call.insist_at(anyio.current_time() + UNWIND_S)
        elif is_cancelled:
            self._call.let_unwind()
        else:
            self._call.cancel()
        self.cause = self.cause or "shutdown"

    async def _finish(self, rest: Awaitable[None] | None) -> None:
        """Await the rest of a call, and keep its requests to cancel the task from the next one."""
        if rest:
            await rest
        if self._task.cancelling() and not self.cause:
            # The code that has cancelled the call may be waiting for the end of its task.
            self.ends_task |= isinstance(self.failure, asyncio.CancelledError)
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)  # A request may still be pending.
            self._forget_cancellations()

    def _forget_cancellations(self) -> None:
        while self._task.uncancel():
            pass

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
        scope = self._host.scope_type(task)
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
