"""Blocking access to coroutines, async context managers and async iterators."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import cached_property
from typing import Final

import anyio

from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.runtime.errors import client_closed
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.runtime.threads import has_cooperative_threads
from chronosdb.client.sync.portal import Call, Portal
from chronosdb.client.sync.selector import SharedSelector

#: Read-ahead limits of an iterator, in items and in payload bytes.
_AHEAD: Final = 256
_AHEAD_BYTES: Final = 4 * 1024 * 1024


class Bridge:
    """A bridge that runs operations on the client's event loop for other threads.

    Operations raise ConnectionLost after the client is closed, and in a forked process.
    """

    def __init__(self, portal: Portal, selector: SharedSelector | None = None) -> None:
        self._portal = portal
        #: None if the event loop is not the client's own, as in a worker.
        self._selector = selector

    @property
    def can_wait(self) -> bool:
        """Whether the calling thread can run operations."""
        return self._portal.can_wait

    @property
    def can_defer(self) -> bool:
        """Whether the calling thread may use `defer` and `decide` in place of `call`.

        A greenlet may not, because the others run only while it waits.
        """
        return self._portal.can_wait and not has_cooperative_threads()

    def check(self) -> None:
        """Raise the error that `call` would, if the calling thread cannot run operations."""
        if not self._portal.can_wait:
            raise self._portal.refusal()

    def defer(self, callback: Callable[[], object]) -> None:
        """Have the event loop run `callback`, which must not raise, before this thread's next call."""
        if self._selector is None:
            self._portal.defer(callback)
        else:
            self._selector.defer(callback)

    def decide[T](
        self, choose: Callable[[T | None], T | None], apply: Callable[[T], None]
    ) -> T | None:
        """Try to make a decision for the event loop; see `SharedSelector.decide`."""
        return None if self._selector is None else self._selector.decide(choose, apply)

    def soon(self, callback: Callable[[], object]) -> None:
        """Schedule `callback` on the event loop without waiting. Safe in a signal handler."""
        self._portal.soon(callback)

    def call[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Run `function` on the event loop, and return its result or raise its exception."""
        call = Call(function)
        try:
            self._portal.start(call)
            return call.result.wait()
        finally:
            if not call.result.done:  # The caller was interrupted, for example by a signal.
                self.soon(call.cancel)

    @contextmanager
    def enter[T](
        self, manager: AbstractAsyncContextManager[T], *, complete_on_close: bool = False
    ) -> Iterator[T]:
        """Wrap an async context manager as a blocking one.

        If the client closes first, the manager exits as if its block had raised ConnectionLost, or
        with `complete_on_close`, as if its block had completed.
        """
        block = _Block(self._portal, manager, None if complete_on_close else client_closed())
        try:
            self._portal.start(block.call)
            value = self.call(block.value)
        except BaseException:
            self.soon(block.call.cancel)
            raise
        try:
            yield value
        except BaseException as error:
            if not block.exit(error):
                raise
        else:
            block.exit(None)

    def iterate[T](self, items: Callable[[], AsyncIterator[T]]) -> Iterator[T]:
        """Wrap an async iterator as a blocking one, closing it if the caller stops early."""
        with self.enter(_read_ahead(items)) as reader:
            while ready := self.call(reader.take):
                yield from ready
        if reader.error is not None:
            raise reader.error


class _Block[T]:
    """An `async with` block that another thread enters and exits.

    One task holds it open in between, because a cancel scope must be entered and exited by the same
    task.
    """

    def __init__(
        self, portal: Portal, manager: AbstractAsyncContextManager[T], on_close: Exception | None
    ) -> None:
        self.call = Call(self._stay_in_block)
        self._portal = portal
        self._manager = manager
        self._value: T
        #: The exception with which the block exits.
        self._error: BaseException | None = on_close

    @cached_property
    def _changed(self) -> Signal:
        return Signal()  # Created on first use, which is on the event loop.

    async def value(self) -> T:
        """Wait until the block is entered, and return its target or raise the manager's error."""
        while self.call not in self._portal.finishers:
            if self.call.result.error is not None:
                raise self.call.result.error
            await self._changed.wait()
        return self._value

    def exit(self, error: BaseException | None) -> bool:
        """Exit the block from any thread, and return whether the manager suppressed `error`."""
        self._error = error
        can_wait = self._portal.can_wait
        self._portal.soon(self._changed.fire)
        return can_wait and self.call.result.wait()

    async def _finish(self) -> None:
        """Exit the block because the client is closing, and wait until that is done."""
        self._changed.fire()
        while not self.call.result.done:
            await self._changed.wait()

    async def _stay_in_block(self) -> bool:
        """Enter the block, wait to be told to exit, and return whether the error was suppressed."""
        try:
            async with AsyncExitStack() as stack:
                self._value = await stack.enter_async_context(self._manager)
                self._portal.finishers[self.call] = self._finish
                self._changed.fire()
                await self._changed.wait()
                if (error := self._error) is not None:
                    return bool(await stack.__aexit__(type(error), error, error.__traceback__))
            return False
        finally:
            self._portal.finishers.pop(self.call, None)
            self._changed.fire()


@asynccontextmanager
async def _read_ahead[T](items: Callable[[], AsyncIterator[T]]) -> AsyncIterator[_ReadAhead[T]]:
    """Read an iterator in a background task."""
    reader = _ReadAhead(items)
    with reader.send, reader.receive:
        async with background_tasks() as tasks:
            tasks.start_soon(reader.pump)
            yield reader


class _ReadAhead[T]:
    """A bounded read-ahead buffer between an async iterator and a consuming thread."""

    def __init__(self, items: Callable[[], AsyncIterator[T]]) -> None:
        self._items = items
        self.send, self.receive = anyio.create_memory_object_stream[T](_AHEAD)
        #: The error that ended the iteration early. It is raised in the consuming thread, so that
        #: closing the client does not raise it.
        self.error: Exception | None = None
        #: Payload bytes of the buffered items.
        self._nbytes = 0
        #: Set when the buffer is drained; created when `pump` has to wait.
        self._taken: anyio.Event | None = None

    async def pump(self) -> None:
        """Read the iterator into the buffer until it is exhausted."""
        with self.send:
            try:
                await self._read()
            except Exception as error:  # noqa: BLE001 - raised in the consuming thread
                self.error = error

    async def _read(self) -> None:
        async with AsyncExitStack() as ends:
            reader = self._items()
            if hasattr(reader, "aclose"):  # Other iterators hold no resources.
                ends.push_async_callback(reader.aclose)
            async for item in reader:
                # Count before sending, or `pump` could wait for an item already taken.
                self._nbytes += len(getattr(item, "payload", b""))
                await self.send.send(item)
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
