"""Keeps virtual time from racing ahead while real threads work for a test."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol, final

import trio
from trio.testing import MockClock
from typing_extensions import override

#: A thread that works for longer is taken to be waiting, perhaps for virtual time to pass.
_WORK_S_MAX: Final = 5.0
_RUN_SYNC: Final = trio.to_thread.run_sync.__code__


class _Flag(Protocol):
    def is_set(self) -> bool: ...


@final
class ThreadPacing(trio.abc.Instrument):
    """Lets the clock run at real speed, without jumps, while any thread works.

    A worker reports its `def` handlers through `wait`. As an instrument, this also notices the tasks
    that wait in `trio.to_thread.run_sync`, which anyio, Starlette and FastAPI use.
    """

    def __init__(self, clock: MockClock, nursery: trio.Nursery) -> None:
        self._clock = clock
        self._nursery = nursery
        self._idle_rate = clock.rate
        self._working = 0
        self._in_threads: set[trio.lowlevel.Task] = set()

    async def wait(self, returned: _Flag) -> None:
        """Wait until a handler's thread has returned."""
        await self._spin(lambda: not returned.is_set())

    @override
    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if not _waits_for_thread(task):
            self._in_threads.discard(task)
        elif task not in self._in_threads:
            self._in_threads.add(task)
            self._nursery.start_soon(self._follow, task)

    async def _follow(self, task: trio.lowlevel.Task) -> None:
        with trio.move_on_after(_WORK_S_MAX):
            await self._spin(lambda: task in self._in_threads)

    async def _spin(self, is_working: Callable[[], bool]) -> None:
        """Wait without blocking, because the clock jumps once all tasks block."""
        self._working += 1
        self._clock.rate = 1.0
        try:
            while is_working():
                await trio.lowlevel.checkpoint()
        finally:
            self._working -= 1
            if not self._working:
                self._clock.rate = self._idle_rate


def _waits_for_thread(task: trio.lowlevel.Task) -> bool:
    """Tell whether a task is suspended inside `trio.to_thread.run_sync`."""
    awaited: Any = task.coro
    while (code := getattr(awaited, "cr_code", None)) is not None:
        if code is _RUN_SYNC:
            return True
        awaited = awaited.cr_await
    return False
