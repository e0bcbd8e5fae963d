"""The threads that run `def` handlers."""

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from types import TracebackType
from typing import Final

import anyio

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.runtime.asgiref_locals import ThreadLocals, current_locals
from chronosdb.client.runtime.threads import (
    Promise,
    forget_async_library,
    new_queue,
    start_daemon,
    thread_id,
)
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.worker.handler import Handler, Middleware, timeout_error, with_middleware


class _Thread:
    """A running thread, which takes its calls from a queue."""

    def __init__(self, name: str, own: ThreadLocals) -> None:
        self.locals = own
        #: None ends the thread.
        self.calls: SimpleQueue[Callable[[], None] | None] = new_queue()
        self.ident = 0
        start_daemon(self._serve, name)

    def _serve(self) -> None:
        self.ident = thread_id()
        for call in iter(self.calls.get, None):
            call()


#: Inside `shared_threads`: the threads that have no call.
_IDLE: Final = ContextVar[list[_Thread] | None]("chronosdb.idle_threads", default=None)


@contextmanager
def shared_threads() -> Iterator[None]:
    """Let all `def` handlers of a worker that runs inside this block use the same threads.

    The worker then has only as many threads, each with its connections, as simultaneous calls.
    """
    idle: list[_Thread] = []
    token = _IDLE.set(idle)
    try:
        yield
    finally:
        _IDLE.reset(token)
        while idle:
            idle.pop().calls.put(None)


_CALLING: Final = ContextVar["HandlerThread"]("chronosdb.handler_thread")


@contextmanager
def interruptible() -> Iterator[None]:
    """Inside a `def` handler: let its timeout apply at once, instead of minutes later.

    This is for a block that your `async def` middleware ends when it gets the TimeoutError.
    """
    thread = _CALLING.get()
    thread.is_interruptible = True
    try:
        yield
    finally:
        thread.is_interruptible = False


class HandlerThread:
    """A thread that makes one call of a handler at a time, started on first use.

    Unlike the threads of a pool, it cannot keep the process alive after the grace period.
    """

    def __init__(
        self, handler: Handler, middleware: Sequence[Middleware], bridge: Bridge, db: Client
    ) -> None:
        self._handler = handler
        self._layers = with_middleware(self._call_handler, handler, middleware)
        self._bridge = bridge
        self._db = SyncClient(bridge, db)
        self._wait = db._seams.wait_for_thread  # noqa: SLF001 - not part of the public API
        self._shared_locals = current_locals()
        self._idle = _IDLE.get()
        self._thread: _Thread | None = None
        #: Set when the latest call has returned; None before the first call.
        self._returned: anyio.Event | None = None
        #: Set when the running call was given up. The thread then gets no further call.
        self.timed_out = False
        self.is_interruptible = False

    @property
    def busy(self) -> bool:
        """Whether a call is running."""
        return self._returned is not None and not self._returned.is_set()

    async def invoke(self, event: Delivery) -> object:
        """Call the handler in the thread. Cancellation leaves the call running."""
        thread = self._thread = self._thread or self._take_thread()
        returned = self._returned = anyio.Event()
        result: Promise[object] = Promise()
        call = partial(self._call, thread.locals, event, result, returned)
        thread.calls.put(partial(copy_context().run, call))
        await self._wait(returned)
        if self._idle is not None and self._thread is thread and not self.busy:
            self._idle.append(thread)
            self._thread = None
        return result.wait()

    async def wait_until_idle(self) -> None:
        """Wait until the latest call has returned."""
        if self._returned is not None:
            await self._returned.wait()

    def traceback(self) -> TracebackType | None:
        """Return a traceback to the line that the running call is executing now."""
        ident = self._thread.ident if self._thread else 0
        frame = sys._current_frames().get(ident)  # noqa: SLF001 - documented
        trace = None
        while frame is not None and frame.f_code is not HandlerThread._call.__code__:
            trace = TracebackType(trace, frame, frame.f_lasti, frame.f_lineno or 0)
            frame = frame.f_back
        return trace

    def close(self) -> None:
        """End the thread once its current call returns."""
        if self._thread is not None:
            self._thread.calls.put(None)

    def _take_thread(self) -> _Thread:
        if self._idle:
            return self._idle.pop()
        return _Thread(f"chronosdb-{self._handler.name}", ThreadLocals(self._shared_locals))

    def _call(
        self, own: ThreadLocals, event: Delivery, result: Promise[object], returned: anyio.Event
    ) -> None:
        """In the thread: run the middleware and the handler, and tell the event loop the result."""
        forget_async_library()
        _CALLING.set(self)
        try:
            with own:
                value = _not_coroutine(
                    self._layers(SyncDelivery(self._bridge, event)), "middleware"
                )
        except BaseException as error:  # noqa: BLE001 - raised on the event loop
            result.fail(error)
        else:
            result.resolve(value)
        self._bridge.soon(returned.set)

    def _call_handler(self, event: SyncDelivery) -> object:
        """Call the handler, and raise TimeoutError instead of returning after the timeout.

        Middleware thus sees a late return as a timeout. If it then calls `call_next` again, the
        handler does not run a second time.
        """
        if not self.timed_out:
            value = _not_coroutine(self._handler.call(event, self._db), "handler")
            if not self.timed_out:
                return value
        raise timeout_error(self._handler)


def _not_coroutine(value: object, what: str) -> object:
    """Return `value`, unless it is a coroutine, which nothing in this thread would await."""
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError(f"the {what} returned a coroutine: declare it `async def`")
    return value
