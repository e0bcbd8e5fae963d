"""A slot whose calls behave like plain asyncio tasks (I37)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import ExitStack, suppress
from contextvars import Context
from typing import Any

import anyio
from typing_extensions import override

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.runtime.adoption import Adopter
from chronosdb.client.runtime.eager_tasks import start_task
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.worker.call_scope import CallScope
from chronosdb.client.worker.handler import Handler, Middleware
from chronosdb.client.worker.slot import UNWIND_S, Slot


class AsyncioSlot(Slot):
    """Runs each call in a task of its own, and lets it clean up when it is cancelled.

    A handler can keep, name or cancel its task without reaching the worker or another call. The
    slot's own task waits for the call, and passes its cancellation on through a `CallScope`.
    """

    def __init__(
        self,
        handler: Handler,
        middleware: Sequence[Middleware],
        db: Client,
        new_bridge: Callable[[], Bridge],
    ) -> None:
        super().__init__(handler, middleware, db, new_bridge)
        self._task = _current_task()
        self._loop = self._task.get_loop()
        self._layers = self.invoke
        #: The scope around each call, with its middleware.
        self._call = CallScope()
        self._adopter: Adopter | None = None
        with suppress(AttributeError):
            self._adopter = Adopter(self._call.inner)
        self.invoke = self._invoke_adopted if self._adopter else self._invoke_entered
        #: The scopes around the handler itself, inside any async middleware.
        self._handler_scopes: set[CallScope] = set()
        #: Done when a call ends. It wakes this task a round sooner than the call's task would.
        self._ended: asyncio.Future[None] | None = None

    @override
    def start(self, context: Context, call: Coroutine[Any, Any, None]) -> Awaitable[None] | None:
        task = start_task(self._task, call, context)
        return None if task is None else self._wait_for(task)

    @override
    def is_cancellation(self, error: BaseException) -> bool:
        return isinstance(error, asyncio.CancelledError) and self._call.cancel_called

    @override
    def _interrupt(self, now_s: float) -> None:
        """Cancel the handler. The time of its middleware begins once it has unwound."""
        for scope in self._handler_scopes or (self.scope,):
            scope.cancel()

    async def _invoke_adopted(self, event: Delivery) -> object:
        """Make a call in the slot's scope, which `_unwind` enters only in order to cancel it."""
        assert self._adopter is not None
        self._adopter.add(task := _current_task(self._loop))
        try:
            return await self._call.run(task, self._layers(event))
        finally:
            self._adopter.remove(task)
            self._note_end()

    async def _invoke_entered(self, event: Delivery) -> object:
        """Make a call in a scope of its own."""
        self._call = CallScope()
        try:
            with self._call.outer, self._call.inner:
                return await self._call.run(_current_task(), self._layers(event))
            raise asyncio.CancelledError
        finally:
            self._note_end()

    def _note_end(self) -> None:
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)

    async def _wait_for(self, task: asyncio.Task[None]) -> None:
        """Wait for a call's task, also if this task is cancelled meanwhile."""
        try:
            if not task.done():
                self._ended = self._loop.create_future()
                await self._ended
        except asyncio.CancelledError as cancellation:
            # `asyncio.run` ends by cancelling all tasks. Unlike anyio, it gives no message.
            await self._unwind(task, is_cancelled=not cancellation.args and task.cancelling() > 0)
            # If the call has ended in another way, a cancel scope raises again later.
            if task.cancelled() or anyio.current_effective_deadline() > -math.inf:
                raise
        finally:
            # This also makes the task forget its cancellation, and with it the call's variables.
            if task.done():
                with suppress(asyncio.CancelledError):
                    task.result()

    async def _unwind(self, task: asyncio.Task[None], *, is_cancelled: bool) -> None:
        """Cancel the call unless it `is_cancelled` already, and wait until it has ended."""
        call = self._call
        adopting = (call.outer, call.inner) if self._adopter else ()
        with ExitStack() as scopes:
            # The first shield protects the call from the worker's scopes, and the last one protects
            # this task from the call's.
            for scope in anyio.CancelScope(shield=True), *adopting, anyio.CancelScope(shield=True):
                scopes.enter_context(scope)
            if self.scope.deadline < math.inf or any(s.cancel_called for s in self._handler_scopes):
                # A timeout has cancelled the handler already.
                call.insist_at(min(self.scope.deadline, anyio.current_time() + UNWIND_S))
            elif is_cancelled:
                call.let_unwind()
            else:
                call.cancel()
            self.expired = True
            await asyncio.wait([task])
        self.is_cut_short |= call.is_cut_short

    @override
    async def _limited(self, event: Delivery) -> object:
        if self.expired:
            return await self._refuse()
        task = _current_task()
        scope = CallScope()
        with scope.outer, scope.inner:
            self._handler_scopes.add(scope)
            try:
                return await scope.run(task, self._direct(event))
            except asyncio.CancelledError as cancellation:
                if not scope.cancel_called:
                    raise
                self.interrupted(cancellation)
            finally:
                self._handler_scopes.remove(scope)
                if scope.cancel_called:
                    self.is_cut_short |= scope.is_cut_short
                    self.scope.deadline = min(self.scope.deadline, anyio.current_time() + UNWIND_S)
        if task.cancelling() > scope.other_requests:
            raise asyncio.CancelledError
        return await self._refuse()


def _current_task(loop: asyncio.AbstractEventLoop | None = None) -> asyncio.Task[Any]:
    task = asyncio.current_task(loop)
    assert task is not None
    return task
