"""One task that serves all readable sockets in each turn of the event loop.

Trio rearms a socket in epoll and resumes a task for every read, which costs as much as handling a
small request. Here sockets stay registered in a second epoll, and trio waits only for that one.
"""

from __future__ import annotations

import select
from collections.abc import Callable
from typing import Final, final

import trio

from chronosdb.node.runtime.signal import Signal

_BUFFER_BYTES: Final = 256 * 1024


@final
class _Watch:
    """A callback for a readable socket, and the task that waits for its last call."""

    def __init__(self, on_readable: Callable[[], bool]) -> None:
        self.on_readable = on_readable
        self.ended = Signal()
        self.error: Exception | None = None


@final
class Poller:
    """Runs callbacks for readable sockets. `current_poller` returns the event loop's instance."""

    def __init__(self) -> None:
        #: A receive buffer that all callbacks share.
        self.buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._epoll = select.epoll()
        #: Invariant: the keys are the registered descriptors. One stays registered after its watch
        #: has ended, because the next watch usually starts before more data arrives.
        self._watches: dict[int, _Watch | None] = {}
        trio.lowlevel.spawn_system_task(self._run)

    async def watch(self, fd: int, on_readable: Callable[[], bool]) -> None:
        """Call `on_readable` in each turn in which `fd` is readable, until it returns False.

        Its exceptions are raised here. `forget` must be called before the descriptor is closed.
        """
        assert self._watches.get(fd) is None, "only one task may read from a socket"
        if fd not in self._watches:
            self._epoll.register(fd, select.EPOLLIN)
        self._watches[fd] = watch = _Watch(on_readable)
        try:
            await watch.ended.wait()
        finally:
            if self._watches.get(fd) is watch:
                self._watches[fd] = None
        if watch.error is not None:
            raise watch.error

    def forget(self, fd: int) -> None:
        """Unregister a descriptor. A task that is watching it gets trio.ClosedResourceError."""
        if fd in self._watches:
            self._epoll.unregister(fd)
            if (watch := self._watches.pop(fd)) is not None:
                watch.error = trio.ClosedResourceError("the connection was closed locally")
                watch.ended.set()

    async def _run(self) -> None:
        with self._epoll:
            while True:
                await trio.lowlevel.wait_readable(self._epoll)
                self._serve_readable()

    def _serve_readable(self) -> None:
        watches = self._watches
        for fd, _ in self._epoll.poll(0, len(watches) + 1):
            if (watch := watches[fd]) is None:
                self.forget(fd)
                continue
            try:
                if watch.on_readable():
                    continue
            except Exception as error:  # noqa: BLE001 - re-raised in the watching task
                watch.error = error
            watches[fd] = None
            watch.ended.set()


_CURRENT: Final = trio.lowlevel.RunVar[Poller | None]("poller")


def current_poller() -> Poller:
    """Return the running event loop's poller, starting it on first use."""
    poller = _CURRENT.get(None)
    if poller is None:
        _CURRENT.set(poller := Poller())
    return poller
