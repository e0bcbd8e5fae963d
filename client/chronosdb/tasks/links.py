"""The clients through which an application's jobs are sent, from async and from blocking code.

Each operation is written once, as an `async def` function of a `Link`. For blocking code, the link's
methods block instead of yielding, so the function ends without an event loop.
"""

import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, NamedTuple, cast

import anyio

from chronosdb.client import Client, Seams, sync
from chronosdb.client.runtime.seams import monotonic_ms
from chronosdb.common.credentials import Credentials


class Link(NamedTuple):
    """A client, with a way to sleep and a monotonic clock that suit its caller."""

    db: Client
    sleep: Callable[[float], Awaitable[None]]
    now_s: Callable[[], float]


class _Attached(NamedTuple):
    link: Link
    for_threads: sync.SyncClient
    pid: int


def connect_arguments(address: str | None, given: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `connect`. The command line's variables fill in the missing ones."""
    found = Credentials.from_environment().connect_arguments()
    server = address or os.environ.get("CHRONOS_SERVER") or "127.0.0.1:9000"
    return {"addresses": server, **found, **given}


class Links:
    """The clients of one `Tasks`."""

    def __init__(self) -> None:
        self._attached: list[_Attached] = []
        #: The blocking client that `Tasks.connect_sync` has made, or else the environment.
        self.chosen: sync.SyncClient | None = None
        self._default: tuple[str | None, sync.SyncClient] | None = None

    @asynccontextmanager
    async def attached(self, db: Client) -> AsyncIterator[None]:
        """Send through `db` during the block, also from other threads."""
        link = Link(db, anyio.sleep, anyio.current_time)
        async with sync.for_threads(db) as blocking:
            self._attached.append(own := _Attached(link, blocking, os.getpid()))
            try:
                yield
            finally:
                self._attached.remove(own)

    def current(self) -> Link:
        """Return the link for async code."""
        if not self._attached:
            raise RuntimeError(
                "the tasks are not connected: enter `async with jobs.running():` first, with"
                " worker=False if this process only sends; blocking code uses the _sync methods"
            )
        return self._attached[-1].link

    def seams(self) -> Seams:
        """Return the clock and the random source of the present client, without connecting."""
        return self._attached[-1].link.db._seams if self._attached else Seams()  # noqa: SLF001

    def blocking(self) -> sync.SyncClient:
        """Return the client for blocking code. A forked child gets its own connections."""
        for own in self._attached[-1:]:
            if own.pid == os.getpid():
                return own.for_threads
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
