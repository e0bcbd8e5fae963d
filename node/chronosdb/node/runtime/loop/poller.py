"""Calls a callback whenever its socket is readable, without resuming a task.

For every read, trio rearms the socket in epoll and resumes a task, which costs as much as handling
a small request. Here sockets stay registered in a second epoll instance. The driver waits for that
instance, or a single task does if there is no driver.
"""

import select
import selectors
from collections.abc import Callable
from contextlib import closing
from operator import call
from typing import Final, TypeAlias, final

import trio

from chronosdb.node.runtime.concurrency.signal import Signal

_BUFFER_BYTES: Final = 256 * 1024
_READABLE: Final[int] = getattr(select, "EPOLLIN", selectors.EVENT_READ)
_EDGE_TRIGGERED: Final[int] = getattr(select, "EPOLLET", 0)

#: Takes the callback that resumes a task, and calls it now or later.
Defer: TypeAlias = Callable[[Callable[[], None]], None]


@final
class _Watch:
    """A descriptor's callback, and the signal that resumes the watching task afterwards."""

    def __init__(self, on_readable: Callable[[], bool], defer: Defer = call) -> None:
        self.on_readable = on_readable
        self.defer = defer
        self.ended = Signal()
        self.error: Exception | None = None


@final
class _Selector:
    """Stands in for epoll on other systems, using kqueue or the like. Level-triggered only."""

    def __init__(self) -> None:
        self._selector = selector = selectors.DefaultSelector()
        self.register = selector.register
        self.unregister = selector.unregister
        self.close = selector.close

    def fileno(self) -> int:
        return self._selector.fileno()

    def poll(self, timeout: float) -> list[tuple[int, int]]:
        assert timeout == 0, "only the driver waits here, and it needs epoll"
        return [(key.fd, events) for key, events in self._selector.select(0)]


@final
class Poller:
    """Runs callbacks for readable sockets. `current_poller` returns the event loop's instance."""

    def __init__(self) -> None:
        #: A receive buffer that all callbacks share.
        self.buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._epoll = select.epoll() if hasattr(select, "epoll") else _Selector()
        #: Invariant: the keys are the registered descriptors. None means that the watch has ended.
        #: The descriptor then stays registered, because the next watch usually starts before more
        #: data arrives.
        self._watches: dict[int, _Watch | None] = {}
        #: `poll(0)` returns the ready descriptors, for `serve`. `poll(-1)` waits until there is
        #: one.
        self.poll = self._epoll.poll
        self.close = self._epoll.close

    def add(self, fd: int, on_readable: Callable[[], bool], *, edge_triggered: bool) -> None:
        """Watch a descriptor without a task. `on_readable` must return True, and never raise.

        With `edge_triggered`, the callback is called once each time the descriptor is signalled,
        and so need not read from it.
        """
        self._epoll.register(fd, _READABLE | (_EDGE_TRIGGERED if edge_triggered else 0))
        self._watches[fd] = _Watch(on_readable)

    def start(self, fd: int, on_readable: Callable[[], bool], defer: Defer = call) -> _Watch:
        """Begin what `watch` does, without waiting. Nobody sees an exception of `on_readable`."""
        assert self._watches.get(fd) is None, "only one task may read from a socket"
        if fd not in self._watches:
            self._epoll.register(fd, _READABLE)
        self._watches[fd] = watch = _Watch(on_readable, defer)
        return watch

    async def watch(self, fd: int, on_readable: Callable[[], bool], defer: Defer = call) -> None:
        """Call `on_readable` in each turn in which `fd` is readable, until it returns False.

        An exception from the callback is raised here. When the callback is done, `defer` decides
        when this task resumes. `forget` must be called before the descriptor is closed.
        """
        watch = self.start(fd, on_readable, defer)
        try:
            await watch.ended.wait()
        finally:
            if self._watches.get(fd) is watch:
                self._watches[fd] = None
        if watch.error is not None:
            try:
                raise watch.error
            finally:
                watch.error = None  # Break a cycle: the traceback refers to the watch.

    def forget(self, fd: int) -> None:
        """Unregister a descriptor. A task that is watching it gets trio.ClosedResourceError."""
        if fd in self._watches:
            self._epoll.unregister(fd)
            if (watch := self._watches.pop(fd)) is not None:
                watch.error = trio.ClosedResourceError("the connection was closed locally")
                watch.ended.set()

    async def run(self) -> None:
        """Serve the sockets in a task, until cancelled."""
        with closing(self._epoll):
            while True:
                await trio.lowlevel.wait_readable(self._epoll)
                self.serve(self.poll(0))

    def serve(self, ready: list[tuple[int, int]]) -> None:
        """Run the callbacks of the descriptors that `poll` has just returned."""
        watches = self._watches
        for fd, _ in ready:
            if (watch := watches[fd]) is None:
                self.forget(fd)
                continue
            try:
                if watch.on_readable():
                    continue
            except Exception as error:  # noqa: BLE001 - re-raised in the watching task
                watch.error = error
            watches[fd] = None
            watch.defer(watch.ended.set)


CURRENT_POLLER: Final = trio.lowlevel.RunVar[Poller | None]("poller")


def current_poller() -> Poller:
    """Return the running event loop's poller, starting it on first use."""
    poller = CURRENT_POLLER.get(None)
    if poller is None:
        CURRENT_POLLER.set(poller := Poller())
        trio.lowlevel.spawn_system_task(poller.run)
    return poller
