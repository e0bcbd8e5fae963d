"""The threads that run `def` handlers."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue

import anyio

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.runtime.threads import Promise, forget_async_library, new_queue, start_daemon
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.worker.handler import Handler


class HandlerThread:
    """A thread that makes one call of a handler at a time, started on first use.

    Unlike the threads of a pool, it cannot keep the process alive after the grace period.
    """

    def __init__(self, handler: Handler, bridge: Bridge, db: Client) -> None:
        self._handler = handler
        self._bridge = bridge
        self._db = SyncClient(bridge, db)
        self._wait = db._seams.wait_for_thread  # noqa: SLF001 - not part of the public API
        #: None ends the thread.
        self._calls: SimpleQueue[Callable[[], None] | None] = new_queue()
        #: Set when the latest call has returned; None before the first call.
        self._returned: anyio.Event | None = None

    async def invoke(self, event: Delivery) -> object:
        """Call the handler in the thread. Cancellation leaves the call running."""
        if self._returned is None:
            start_daemon(self._serve, f"chronosdb-{self._handler.name}")
        returned = self._returned = anyio.Event()
        result: Promise[object] = Promise()
        self._calls.put(partial(copy_context().run, self._call, event, result, returned))
        await self._wait(returned)
        return result.wait()

    async def idle(self) -> None:
        """Wait until a call that timed out has returned."""
        if self._returned is not None and not self._returned.is_set():
            await self._wait(self._returned)

    def close(self) -> None:
        """End the thread once its current call returns."""
        self._calls.put(None)

    def _serve(self) -> None:
        for call in iter(self._calls.get, None):
            call()

    def _call(self, event: Delivery, result: Promise[object], returned: anyio.Event) -> None:
        forget_async_library()
        try:
            value = self._handler.call(SyncDelivery(self._bridge, event), self._db)
        except BaseException as error:  # noqa: BLE001 - raised on the event loop
            result.fail(error)
        else:
            if inspect.iscoroutine(value):
                value.close()
                result.fail(TypeError("the handler returned a coroutine: declare it `async def`"))
            else:
                result.resolve(value)
        self._bridge.soon(returned.set)
