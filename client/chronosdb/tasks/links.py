"""The clients through which an application's jobs are sent, from async and from blocking code.

Each operation is written once, as an `async def` function of a `Link`. For blocking code, the link's
methods block instead of yielding, so the function ends without an event loop.
"""

import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, cast

import anyio

from chronosdb.client import Client, Seams, sync
from chronosdb.client.runtime.seams import monotonic_ms, this_thread
from chronosdb.common.credentials import Credentials


class Link(NamedTuple):
    """A client, with a way to sleep and a monotonic clock that suit its caller."""

    db: Client
    sleep: Callable[[float], Awaitable[None]]
    now_s: Callable[[], float]


@dataclass(slots=True, eq=False)
class _Block:
    """A `running` block, or a worker."""

    owner: Links
    link: Link
    for_threads: sync.SyncClient
    pid: int
    #: The thread of its event loop.
    thread: object
    is_open: bool = True


#: The blocks of any `Tasks` that enclose the caller, innermost first. A worker's enclose its jobs.
_enclosing: Final = ContextVar[tuple[_Block, ...]]("chronosdb.tasks.blocks", default=())


def connect_arguments(address: str | None, given: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `connect`. The command line's variables fill in the missing ones."""
    found = Credentials.from_environment().connect_arguments()
    server = address or os.environ.get("CHRONOS_SERVER") or "127.0.0.1:9000"
    return {"addresses": server, **found, **given}


class Links:
    """The clients of one `Tasks`."""

    def __init__(self) -> None:
        self._blocks: tuple[_Block, ...] = ()
        #: The blocking client that `Tasks.connect_sync` has made, or else the environment.
        self.chosen: sync.SyncClient | None = None
        self._default: tuple[str | None, sync.SyncClient] | None = None

    @asynccontextmanager
    async def attached(self, db: Client) -> AsyncIterator[None]:
        """Send through `db` during the block, also from other threads."""
        link = Link(db, anyio.sleep, anyio.current_time)
        async with sync.for_threads(db) as blocking:
            own = _Block(self, link, blocking, os.getpid(), this_thread())
            self._blocks += (own,)
            _enclosing.set((own, *_enclosing.get()))
            try:
                yield
            finally:
                own.is_open = False
                self._blocks = tuple(one for one in self._blocks if one.is_open)
                # A token would fail if the block ends in another context, as a test's fixture can.
                _enclosing.set(tuple(one for one in _enclosing.get() if one.is_open))

    def _usable(self, *, borrows: bool) -> Iterator[_Block]:
        """Yield the open blocks that the caller may use, the best first.

        A caller outside all blocks, such as a web server's request, gets the oldest, which is the
        least likely to end under it. With `borrows`, an enclosing block of another `Tasks` will do.
        """
        enclosing = _enclosing.get()
        own = [one for one in enclosing if one.owner is self]
        pid = os.getpid()
        for one in (*own, *self._blocks, *(enclosing if borrows and self.chosen is None else ())):
            if one.is_open and one.pid == pid:
                yield one

    def current(self, *, on_any_loop: bool = False) -> Link:
        """Return the link for async code on the caller's event loop."""
        thread = this_thread()
        elsewhere = None
        for block in self._usable(borrows=True):
            if block.thread == thread:
                return block.link
            elsewhere = elsewhere or block
        if elsewhere is None:
            raise RuntimeError(
                "the tasks are not connected: enter `async with jobs.running():` first, with"
                " worker=False if this process only sends; blocking code uses the _sync methods"
            )
        if not on_any_loop:
            raise RuntimeError(
                "the tasks are connected on another event loop: use the _sync methods, or enter"
                " `async with jobs.running(worker=False):` on this one"
            )
        return elsewhere.link

    def seams(self) -> Seams:
        """Return the clock and the random source of the present client, without connecting."""
        block = next(self._usable(borrows=True), None)
        return Seams() if block is None else block.link.db._seams  # noqa: SLF001

    def blocking(self) -> sync.SyncClient:
        """Return the client for blocking code. A forked child gets its own connections."""
        for block in self._usable(borrows="CHRONOS_SERVER" not in os.environ):
            return block.for_threads
        if self.chosen is not None:
            return self.chosen
        server = os.environ.get("CHRONOS_SERVER")
        if self._default is None or self._default[0] != server:
            self._default = server, sync.connect(**connect_arguments(None, {}), lazy=True)
        return self._default[1]

    def block_on[T](self, operation: Callable[[Link], Coroutine[Any, Any, T]]) -> T:
        """Run an operation in the calling thread."""
        db = cast("Client", _Blocking(self.blocking()))
        try:
            operation(Link(db, _Blocking(time).sleep, lambda: monotonic_ms() / 1000)).send(None)
        except StopIteration as end:
            return cast("T", end.value)
        raise AssertionError("an operation has awaited something other than its link")


class _Blocking:
    """Gives an object's blocking functions the form of `async def` ones."""

    def __init__(self, wrapped: object) -> None:
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        async def call(*args: object, **kwargs: object) -> object:
            return getattr(self._wrapped, name)(*args, **kwargs)

        return call
