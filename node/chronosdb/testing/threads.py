"""Simulated worker threads: blocking work runs on the event loop, in a reproducible order."""

import errno
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import final, override

import trio

from chronosdb.node.runtime.disk.async_fsync import OnEnded
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded
from chronosdb.node.runtime.environment import Threads
from chronosdb.testing.memory_disk import PowerCut
from chronosdb.wal.disk import File


def _no_delay() -> float:
    return 0.0


@final
class InlineThreads(Threads):
    """Runs thread work on the event loop, optionally with virtual delays.

    As with real threads, cancelling the caller does not stop the work. Only `kill` does.
    """

    #: Whether to behave as a node does with the setting `async_fsync`.
    has_async_fsync = False

    def __init__(self) -> None:
        #: Seconds that a call takes, drawn before and once more after its work is done.
        self.delay_s: Callable[[], float] = _no_delay
        self._held: dict[str, trio.Event] = {}
        self._running: set[trio.CancelScope] = set()
        self._commit = trio.CancelScope()

    @override
    async def run[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        await trio.lowlevel.checkpoint()
        with trio.CancelScope(shield=True) as scope:
            self._running.add(scope)
            try:
                held = self._held.get(getattr(function, "__name__", ""))
                if held is not None:
                    await held.wait()
                await self._pause()
                result = function(*args)
                await self._pause()
            finally:
                self._running.discard(scope)
        return result

    @override
    def start_commit(self, write: Callable[[], None], done: OnEnded, *, block: bool) -> None:
        if self._held or self.delay_s is not _no_delay:
            self._commit = report_later(partial(self.run, write), done)
        else:
            report_now(write, done)

    @override
    def process_cpu_s(self) -> float:
        return 0.0

    @override
    def loop_cpu_s(self) -> float:
        return 0.0

    @override
    def can_start_sync(self) -> bool:
        return self.has_async_fsync and not self._held and self.delay_s is _no_delay

    @override
    def start_sync(self, file: File, done: OnEnded) -> bool:
        report_now(file.fdatasync, done)
        return True

    @override
    async def run_urgent[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        if self._held or self.delay_s is not _no_delay:
            return await self.run(function, *args)
        return function(*args)

    @override
    def read_on_loop(self, read: Callable[[], None]) -> None:
        async def complete(released: trio.Event) -> None:
            await released.wait()
            read()

        if (held := self._held.get("read_on_loop")) is not None:
            raise ReadNeeded(partial(complete, held))
        read()

    @contextmanager
    def held(self, name: str) -> Iterator[None]:
        """Pause worker-thread jobs whose function is named `name` until the context exits.

        The name "read_on_loop" stalls the event loop's reads instead.
        """
        self._held[name] = released = trio.Event()
        try:
            yield
        finally:
            del self._held[name]
            released.set()

    def kill(self) -> None:
        """Simulate the death of the process: stop shielding running jobs from cancellation."""
        for scope in self._running:
            scope.shield = False
        self._commit.cancel()

    async def _pause(self) -> None:
        delay_s = self.delay_s()
        if delay_s:
            await trio.sleep(delay_s)


def report_now(work: Callable[[], None], done: OnEnded) -> None:
    """Do `work`, and pass its error or None to `done`."""
    try:
        work()
    except Exception as error:  # noqa: BLE001 - the receiver raises it
        done(error)
    else:
        done(None)


def report_later(work: Callable[[], Awaitable[None]], done: OnEnded) -> trio.CancelScope:
    """Do the same in a task that, like a thread, the node cannot cancel. Return its scope."""
    scope = trio.CancelScope()

    async def run() -> None:
        try:
            with scope:
                await work()
        except Exception as error:  # noqa: BLE001 - the receiver raises it
            done(error)
        else:
            done(PowerCut(errno.EIO, "the process is gone") if scope.cancel_called else None)

    trio.lowlevel.spawn_system_task(run, context=copy_context())
    return scope
