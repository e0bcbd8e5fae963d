"""Blocking access to coroutines, async context managers and async iterators."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    contextmanager,
    suppress,
)
from typing import Final, Generic, TypeVar

import anyio
from anyio.from_thread import BlockingPortal

from chronosdb.client.runtime.errors import client_closed, client_forked

T = TypeVar("T")

#: Read-ahead limits of an iterator, in items and in payload bytes.
_AHEAD: Final = 256
_AHEAD_BYTES: Final = 4 * 1024 * 1024


class Bridge:
    """A bridge that runs operations on the client's event loop for other threads.

    Operations raise ConnectionLost after `close` and in a forked process.
    """

    def __init__(self, portal: BlockingPortal) -> None:
        self._portal = portal
        self._process = os.getpid()
        self._closed = False

    def close(self) -> None:
        """Stop the event loop, cancelling remaining tasks such as abandoned iterations."""
        self._closed = True
        if self._forked:
            # The loop's thread did not survive the fork, so only mark the portal as stopped.
            with suppress(StopIteration, RuntimeError):
                self._portal.stop().send(None)
        else:
            self._portal.call(self._portal.stop, True)

    @property
    def _forked(self) -> bool:
        return self._process != os.getpid()

    @property
    def _live_portal(self) -> BlockingPortal:
        if self._forked:
            raise client_forked()
        if self._closed:
            raise client_closed()
        return self._portal

    def call(self, function: Callable[[], Awaitable[T]]) -> T:
        """Run `function` on the event loop, and return its result or raise its exception."""
        future = self._live_portal.start_task_soon(function)
        try:
            return _result(future)
        finally:
            # Cancel the task if the caller was interrupted, for example by a signal.
            future.cancel()

    @contextmanager
    def enter(self, manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Wrap an async context manager as a blocking one."""
        with ExitStack() as stack:
            entered = stack.enter_context(self._live_portal.wrap_async_context_manager(manager))
            try:
                yield entered
            finally:
                if self._forked or self._closed:
                    stack.pop_all()  # The parent process or `close` handles the exit.

    def iterate(self, items: Callable[[], AsyncIterator[T]]) -> Iterator[T]:
        """Wrap an async iterator as a blocking one, closing it if the caller stops early.

        One task runs the whole iteration, because a cancel scope must stay within one task.
        """
        portal = self._live_portal  # May raise, so do this before opening anything.
        reader = _ReadAhead(items)
        pump = portal.start_task_soon(reader.pump)
        try:
            while ready := self.call(reader.take):
                yield from ready
        finally:
            if not self._forked:
                if not self._closed:
                    # Raises if the garbage collector runs this in the event loop's thread.
                    with suppress(RuntimeError):
                        self._portal.call(reader.receive.aclose)
                reader.receive.close()
                pump.cancel()
        _result(pump)


def _result(future: Future[T]) -> T:
    """Return a task's result, or raise ConnectionLost if closing the client cancelled it."""
    try:
        return future.result()
    except CancelledError:
        raise client_closed() from None


class _ReadAhead(Generic[T]):
    """A bounded read-ahead buffer between an async iterator and a consuming thread."""

    def __init__(self, items: Callable[[], AsyncIterator[T]]) -> None:
        self._items = items
        self._send, self.receive = anyio.create_memory_object_stream[T](_AHEAD)
        #: Payload bytes of the buffered items.
        self._nbytes = 0
        #: Set when the buffer is drained; created when `pump` has to wait.
        self._taken: anyio.Event | None = None

    async def pump(self) -> None:
        """Read the iterator into the buffer until it is exhausted."""
        async with self._send, AsyncExitStack() as ends:
            reader = self._items()
            if hasattr(reader, "aclose"):  # Other iterators hold no resources.
                ends.push_async_callback(reader.aclose)
            async for item in reader:
                # Count before sending, or `pump` could wait for an item already taken.
                self._nbytes += len(getattr(item, "payload", b""))
                await self._send.send(item)
                if self._nbytes >= _AHEAD_BYTES:
                    self._taken = anyio.Event()
                    await self._taken.wait()

    async def take(self) -> list[T]:
        """Wait for an item and return all buffered items, or an empty list at the end."""
        try:
            ready = [await self.receive.receive()]
        except anyio.EndOfStream:
            return []
        while self.receive.statistics().current_buffer_used:
            ready.append(self.receive.receive_nowait())
        self._nbytes = 0
        if self._taken is not None:
            self._taken.set()
        return ready
