"""One of a handler's concurrent calls: its middleware, its thread and its timeout."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from contextvars import Context
from types import TracebackType
from typing import Any, Final, NoReturn

import anyio

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.runtime.contexts import start_in
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.worker.endings import CANCELLED, RAISED, RETURNED, Cause
from chronosdb.client.worker.handler import (
    Handler,
    Invoke,
    Middleware,
    own_failure,
    timeout_error,
    with_middleware,
)
from chronosdb.client.worker.handler_thread import HandlerThread
from chronosdb.client.worker.signature import is_async

#: How long middleware may take to deal with a timeout before it is cancelled too. On asyncio, a
#: cancelled call has as long to clean up.
UNWIND_S: Final = 3.0


class Slot:
    """Makes one call of a handler at a time, through its middleware.

    `invoke(event)` makes the call. `async def` middleware runs on the event loop, and `def`
    middleware in the thread of a `def` handler. A timeout cancels `calling`, which cannot be used
    again, so the consumer then replaces the slot with a new one.
    """

    def __init__(
        self,
        handler: Handler,
        middleware: Sequence[Middleware],
        db: Client,
        new_bridge: Callable[[], Bridge],
    ) -> None:
        self._handler = handler
        on_loop = [layer for layer in middleware if is_async(layer)]
        self.thread: HandlerThread | None = None
        self._direct: Invoke = lambda event: handler.call(event, db)
        if handler.threaded:
            in_thread = [layer for layer in middleware if layer not in on_loop]
            self.thread = HandlerThread(handler, in_thread, new_bridge(), db)
            self._direct = self.thread.invoke
        self.invoke = with_middleware(
            self._limited if on_loop else self._direct, handler, on_loop, self._judge
        )
        #: One scope encloses all of the slot's calls, because a new scope for each would cost a
        #: third as much as an empty call.
        self._scope = anyio.CancelScope()
        #: The scopes around the handler itself, inside any async middleware. The middleware sees
        #: their cancellation as a TimeoutError.
        self._inner: set[anyio.CancelScope] = set()
        self.cause: Cause = None
        self.ending = RETURNED
        self._trace: TracebackType | None = None
        #: The exception of the latest call.
        self.failure: BaseException | None = None
        #: The event of the running call.
        self.event: Delivery | None = None
        #: Whether the running `def` call has exceeded its timeout, and been given more time.
        self.is_overdue = False
        #: The worker's own cancellation, if it must be raised once the latest call is settled.
        self.cancellation: BaseException | None = None

    def calling(self) -> AbstractContextManager[object]:
        """Enclose the slot's calls. After a call with a `cause`, the block must end at once."""
        return self._scope

    def start(self, context: Context, call: Coroutine[Any, Any, None]) -> Awaitable[None] | None:
        """Begin a coroutine that awaits `invoke`, and return its rest; see `start_in`."""
        return start_in(context, call)

    def catch(self, error: BaseException) -> bool:
        """Record an exception of the call. Return False for Ctrl-C, or if asyncio ends the worker."""
        errors = list(leaf_exceptions(error))
        if any(isinstance(one, KeyboardInterrupt) for one in errors):
            return False
        if anyio.current_effective_deadline() == -math.inf:
            self.cause = self.cause or "shutdown"
        if any(map(self.is_cancellation, errors)):
            self.interrupted(error)
            return self.cause is not None
        self.failure = error
        self.ending = max(self.ending, RAISED)
        return True

    def _judge(self, error: BaseException) -> BaseException | None:
        """Tell middleware what `catch` will make of an exception; see `Job.failure`."""
        # With GeneratorExit, the event loop may be gone.
        if isinstance(error, GeneratorExit) or not any(
            map(self.is_cancellation, leaf_exceptions(error))
        ):
            return own_failure(error)
        return self.error() if self.cause == "timeout" else None

    def is_cancellation(self, error: BaseException) -> bool:
        """Tell whether an exception of the running call is its cancellation by the worker."""
        if not isinstance(error, anyio.get_cancelled_exc_class()):
            return False
        if not isinstance(error, asyncio.CancelledError):
            return True
        # A `def` handler can raise this as well.
        return (task := asyncio.current_task()) is None or task.cancelling() > 0

    def stop_if_requested(self) -> None:
        """Cancel the running call if its event is to stop. A `def` handler must ask for itself."""
        if self.thread is None and not self.cause and self.event and self.event.stop_requested:
            self.cause = "stop"
            self._cancel()

    def expire(self, now_s: float) -> None:
        """Interrupt the running call, which has exceeded its timeout."""
        self.cause = "timeout"
        if self.thread is not None:
            self.thread.timed_out = True
            self._trace = self.thread.traceback() if self.thread.busy else None
        self._interrupt(now_s)

    def interrupted(self, cancellation: BaseException) -> None:
        """Keep the traceback of a cancellation, so that `error` can show where the call was."""
        self._trace = self._trace or cancellation.__traceback__
        self.ending = max(self.ending, CANCELLED)

    def error(self) -> TimeoutError:
        """Return the error of the call that timed out, with a traceback to where it was."""
        return timeout_error(self._handler).with_traceback(self._trace)

    def close(self) -> None:
        """End the thread once its current call returns."""
        if self.thread is not None:
            self.thread.close()
        self._trace = None  # It keeps the variables of the call alive.

    def _cancel(self) -> None:
        """Cancel the running call, with its middleware."""
        self._scope.cancel()

    def _interrupt(self, now_s: float) -> None:
        """Cancel the handler. Async middleware gets `UNWIND_S` to deal with the TimeoutError."""
        for scope in self._inner or (self._scope,):
            scope.cancel()
        self._scope.deadline = now_s + UNWIND_S

    async def _limited(self, event: Delivery) -> object:
        """Call the handler in a scope of its own, and turn a timeout into a TimeoutError."""
        if not self.cause:
            with anyio.CancelScope() as scope:
                self._inner.add(scope)
                try:
                    return await self._direct(event)
                except anyio.get_cancelled_exc_class() as cancellation:
                    if scope.cancel_called:
                        self.interrupted(cancellation)
                    raise
                finally:
                    self._inner.remove(scope)
        return await self._refuse()

    async def _refuse(self) -> NoReturn:
        """Tell the middleware that the handler was interrupted, or may not start."""
        if self.cause == "stop":
            await anyio.sleep_forever()  # Raises the cancellation.
        self.ending = max(self.ending, CANCELLED)
        raise self.error()
