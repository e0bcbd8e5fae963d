"""Runs real nodes, which need trio, beside a client on asyncio, in the same virtual time."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from math import inf
from typing import Any, Protocol

import sniffio
import trio


class OnTrio(Protocol):
    """Awaits a function in trio, and returns its result."""

    async def __call__[T](self, function: Callable[..., Awaitable[T]], *arguments: Any) -> T: ...


@asynccontextmanager
async def on_trio[T](start: AbstractAsyncContextManager[T]) -> AsyncIterator[tuple[T, OnTrio]]:
    """Enter `start` in trio. Yield its value, and the way to await its methods."""
    if sniffio.current_async_library() == "trio":
        async with start as value:
            yield value, _directly
        return
    guest = _Guest(start)
    try:
        yield await guest.entered, guest.run
    finally:
        await guest.close()


async def _directly[T](function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    return await function(*arguments)


class _Guest(trio.abc.Clock):
    """A trio run whose steps are callbacks of the asyncio loop, and whose clock is the loop's.

    An idle guest normally waits in a thread, during which virtual time would run on. So trio is told
    never to wait, and its next step is put off instead.
    """

    def __init__(self, start: AbstractAsyncContextManager[Any]) -> None:
        self._loop = asyncio.get_running_loop()
        self.entered: asyncio.Future[Any] = self._loop.create_future()
        self._ended: asyncio.Future[Any] = self._loop.create_future()
        self._closing = trio.Event()
        #: Trio's next deadline, if it has found nothing to do.
        self._idle_until: float | None = None
        #: The step that was put off, and its timer.
        self._step: Callable[[], object] | None = None
        self._timer: asyncio.Handle | None = None
        trio.lowlevel.start_guest_run(
            self._main,
            start,
            run_sync_soon_threadsafe=self._loop.call_soon_threadsafe,
            run_sync_soon_not_threadsafe=self._schedule,
            done_callback=self._ended.set_result,
            host_uses_signal_set_wakeup_fd=True,
            clock=self,
        )

    async def run[T](self, function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        result: asyncio.Future[T] = self._loop.create_future()
        scope = trio.CancelScope()

        async def call() -> None:
            with scope, suppress(asyncio.InvalidStateError):  # The caller may have been cancelled.
                try:
                    result.set_result(await function(*arguments))
                except Exception as error:  # noqa: BLE001 - raised in the caller
                    result.set_exception(error)

        trio.lowlevel.spawn_system_task(call)
        self._wake()
        try:
            return await result
        finally:
            scope.cancel()
            self._wake()

    async def close(self) -> None:
        self._closing.set()
        self._wake()
        (await self._ended).unwrap()

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._loop.time()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        self._idle_until = deadline
        return 0

    async def _main(self, start: AbstractAsyncContextManager[Any]) -> None:
        try:
            async with start as value:
                self.entered.set_result(value)
                await self._closing.wait()
        finally:
            self.entered.cancel()

    def _schedule(self, step: Callable[[], object]) -> None:
        until, self._idle_until = self._idle_until, None
        if until is None or until <= self._loop.time() or _has_callbacks():
            self._loop.call_soon(step)
            return
        self._step = step
        if until < inf:
            self._timer = self._loop.call_at(until, self._wake)

    def _wake(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._step is not None:
            self._loop.call_soon(self._step)
        self._step = None
        self._timer = None


def _has_callbacks() -> bool:
    return trio.lowlevel.current_statistics().run_sync_soon_queue_size > 0
