"""Keeps virtual time from racing ahead while real threads work for a test."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final, Protocol, final, override

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from chronosdb.client.runtime.contexts import awaited_by

#: A thread that works for longer is taken to be waiting, perhaps for virtual time to pass.
_WORK_S_MAX: Final = 5.0
#: How long `advance` waits for a thread that neither it nor an event has set to work.
_UNRELATED_S_MAX: Final = 0.1
_UNRELATED_S_MIN: Final = 0.0001
_RUN_SYNC: Final = trio.to_thread.run_sync.__code__


class _Flag(Protocol):
    def is_set(self) -> bool: ...


@final
class ThreadPacing(trio.abc.Instrument):
    """Lets the clock run at real speed, without jumps, while any thread works.

    A worker reports its `def` handlers through `wait`. As an instrument, this also notices the tasks
    that wait in `trio.to_thread.run_sync`, which anyio, Starlette and FastAPI use. `is_handling` tells
    whether the test holds a delivery.
    """

    def __init__(
        self, clock: MockClock, nursery: trio.Nursery, is_handling: Callable[[], bool]
    ) -> None:
        self._is_handling = is_handling
        self._clock = clock
        self._nursery = nursery
        self._idle_rate = clock.rate
        self._working = 0
        #: The tasks that wait for a thread, and whether it began while a delivery was held.
        self._in_threads: dict[trio.lowlevel.Task, bool] = {}
        self._ignored: set[trio.lowlevel.Task] = set()

    @asynccontextmanager
    async def advancing(self, span_s: float) -> AsyncIterator[None]:
        """Wait until all tasks block, and during the block, ignore the unrelated threads."""
        patience_s = min(max(span_s / 2, _UNRELATED_S_MIN), _UNRELATED_S_MAX)
        try:
            while True:
                with trio.move_on_after(patience_s):
                    await wait_all_tasks_blocked()
                    break
                self._ignored |= {task for task, handles in self._in_threads.items() if not handles}
            yield
        finally:
            self._ignored.clear()

    async def wait(self, returned: _Flag) -> None:
        """Wait until a handler's thread has returned."""
        await self._spin(lambda: not returned.is_set())

    @override
    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if not _waits_for_thread(task):
            self._in_threads.pop(task, None)
        elif task not in self._in_threads:
            self._in_threads[task] = self._is_handling()
            if task not in self._ignored:
                self._nursery.start_soon(self._follow, task)

    async def _follow(self, task: trio.lowlevel.Task) -> None:
        with trio.move_on_after(_WORK_S_MAX):
            await self._spin(lambda: task in self._in_threads and task not in self._ignored)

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
        awaited = awaited_by(awaited)
    return False
