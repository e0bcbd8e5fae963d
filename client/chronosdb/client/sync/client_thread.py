"""The background thread that runs an async client for the blocking client."""

import atexit
import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, ExitStack
from typing import TypeAlias

import anyio

from chronosdb.client.client import Client
from chronosdb.client.runtime.threads import Promise, run_event_loop, start_daemon
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.sync.portal import Portal, open_portal
from chronosdb.client.sync.selector import SharedSelector, can_share_selector

Connect: TypeAlias = Callable[[], AbstractAsyncContextManager[Client]]

#: The threads that are running. A forked child keeps its parent's entries on purpose: if an
#: inherited event loop were garbage collected, it would unregister sockets from the epoll instance
#: that both processes share.
_running: set[ClientThread] = set()


class ClientThread:
    """A daemon thread with one event loop and one connected client."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._connected: Promise[tuple[Portal, Client]] = Promise()
        self._ended: Promise[None] = Promise()
        self._portal: Portal | None = None
        self._selector: SharedSelector | None = None
        self._stopping = False
        self._error: BaseException | None = None
        self._stop: anyio.Event

    def start(self) -> tuple[Bridge, Client]:
        """Connect, and return the client with its bridge. Dropping the bridge stops the thread."""
        try:
            start_daemon(self._run, "chronosdb-client", on_end=self._end)
            portal, client = self._connected.wait()
        except BaseException:
            self._request_stop()
            raise
        bridge = Bridge(portal, self._selector)
        weakref.finalize(bridge, self._request_stop).atexit = False
        return bridge, client

    def close(self) -> None:
        """Flush open publishers, disconnect and wait for the thread. Does nothing after a fork."""
        can_wait = self._portal is not None and self._portal.can_wait
        self._request_stop()
        if can_wait:
            self._ended.wait()

    def _request_stop(self) -> None:
        self._stopping = True
        if self._portal is not None:
            self._portal.soon(self._stop.set)

    def _wake(self) -> None:
        assert self._portal is not None
        self._portal.soon(lambda: None)

    def _run(self) -> None:
        _running.add(self)
        try:
            self._selector = SharedSelector(self._wake) if can_share_selector() else None
            run_event_loop(self._serve(), self._selector)
        except BaseException as error:  # noqa: BLE001 - raised in the waiting thread
            self._connected.fail(error)
            self._error = error

    def _end(self) -> None:
        _running.discard(self)
        if self._error is not None:
            self._ended.fail(self._error)
        self._ended.resolve(None)

    async def _serve(self) -> None:
        self._stop = anyio.Event()
        async with self._connect() as client, open_portal() as portal:
            self._portal = portal
            self._connected.resolve((portal, client))
            if not self._stopping:
                await self._stop.wait()


# Creating the first finalizer registers weakref's exit handler, which turns all finalizers off. Do
# that now, so that it runs after our own handler below. Publishers rely on finalizers to report
# failures that nobody has seen.
weakref.finalize(ClientThread, _running.clear).detach()


# Registered on import, so that exit handlers registered later can still use their clients.
@atexit.register
def _close_all() -> None:
    with ExitStack() as stack:
        for thread in _running.copy():
            stack.callback(thread.close)
