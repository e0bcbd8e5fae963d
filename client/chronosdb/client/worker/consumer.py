"""The loop that calls one handler for each event and then acks, retries or dead-letters it."""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import AsyncIterator, Sequence
from contextlib import closing, suppress
from typing import Final

import anyio
from anyio.lowlevel import checkpoint_if_cancelled, current_token

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.consuming.outcomes import Reject, RetryLater
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.worker.handler import Handler, Invoke, Middleware, with_middleware
from chronosdb.client.worker.handler_thread import HandlerThread
from chronosdb.wire.errors import ChronosError

#: It has no NullHandler, so that failures reach stderr even if logging is not configured.
log: Final = logging.getLogger("chronosdb.worker")


class Consumer:
    """One handler's calls. `serve` runs in as many tasks as the handler's concurrency."""

    def __init__(self, handler: Handler, middleware: Sequence[Middleware]) -> None:
        self._handler = handler
        self._middleware = middleware
        self._now = current_token().backend_class.current_time
        #: The deadline of each running call, earliest first.
        self._running: dict[anyio.CancelScope, float] = {}

    async def serve(self, events: AsyncIterator[Delivery], db: Client, bridge: Bridge) -> None:
        """Handle one event at a time until the subscription is closed."""
        handler = self._handler
        with closing(HandlerThread(handler, bridge, db)) as thread:
            direct: Invoke = thread.invoke if handler.threaded else lambda e: handler.call(e, db)
            invoke = with_middleware(direct, handler, self._middleware)
            with suppress(StopAsyncIteration):
                while True:
                    await self._serve_until_failure(events, invoke, thread)

    async def _serve_until_failure(
        self, events: AsyncIterator[Delivery], invoke: Invoke, thread: HandlerThread
    ) -> None:
        """Handle events in one cancel scope, because a new scope costs a third of an empty call."""
        event, error = None, None
        try:
            with anyio.CancelScope() as scope:
                while error is None and not scope.cancel_called:
                    if self._handler.threaded:
                        await thread.idle()
                    event = await anext(events)
                    error = await self._call(invoke, event, scope)
            if scope.cancelled_caught:
                timeout_s = self._handler.timeout_s
                error = TimeoutError(f"the handler exceeded its timeout of {timeout_s:g} s")
            if event is not None and error is not None:
                await self._fail(event, error)
        finally:
            if event is not None and not event.settled:
                event.release()

    async def enforce_timeouts(self) -> None:
        """Cancel calls at their deadlines. One timer for all is much cheaper than one for each."""
        while True:
            now_s = self._now()
            next_s = now_s + self._handler.timeout_s
            for scope, deadline_s in self._running.items():
                if deadline_s > now_s:
                    next_s = deadline_s
                    break
                scope.cancel()
            await anyio.sleep_until(next_s)

    async def _call(
        self, invoke: Invoke, event: Delivery, scope: anyio.CancelScope
    ) -> BaseException | None:
        """Call the handler and ack the event, or return the handler's exception."""
        event.keep_alive()
        self._running[scope] = self._now() + self._handler.timeout_s
        try:
            await invoke(event)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - fails only this event
            return error
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            return error  # The handler awaited something else that was cancelled.
        finally:
            del self._running[scope]
        if not event.settled:
            event.ack_nowait()
        return None

    async def _fail(self, event: Delivery, error: BaseException) -> None:
        """Log a failed call, and retry or dead-letter its event."""
        cause, *others = leaf_exceptions(error)  # A task group wraps even a single exception.
        subject = f"{self._handler.name}: event {event.message_id!r}, attempt {event.attempt}"
        delay, reject = None, False
        if isinstance(cause, Reject) and not others:
            reject, reason = True, cause.reason
            log.warning("%s is rejected: %r", subject, reason)
        elif isinstance(cause, RetryLater) and not others:
            delay, reason = cause.delay, cause.reason
            log.info("%s asks for a retry: %r", subject, reason)
        else:
            reason = "".join(traceback.format_exception_only(cause)).strip()
            log.error("%s failed", subject, exc_info=error)
        # A handler may turn its cancellation into another exception. That is not a failure.
        await checkpoint_if_cancelled()
        # If a request fails, the node redelivers the event when its lease ends.
        if reject and not event.settled:
            with suppress(ChronosError):
                await event.dead_letter(reason)
        if not event.settled:  # Includes a rejection that the node is too old for.
            with suppress(ChronosError):
                await event.nack(delay, reason)
