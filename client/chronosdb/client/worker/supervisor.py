"""One run of a worker: joining the groups, consuming and draining."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Final

import anyio
from anyio.lowlevel import current_token

from chronosdb.client.client import Client
from chronosdb.client.consuming.subscription import Subscription
from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.runtime.threads import loop_scheduler
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.sync.portal import open_portal
from chronosdb.client.worker.consumer import Consumer, log
from chronosdb.client.worker.handler import Handler, Middleware
from chronosdb.client.worker.intake import Intake
from chronosdb.wire.errors import ChronosError

#: A lease outlasts the handler's timeout by this long, so that the failure gets its reason.
_LEASE_MARGIN_S: Final = 5.0


class Supervisor:
    """The owner of a running worker's subscriptions and tasks."""

    def __init__(self, db: Client, middleware: Sequence[Middleware], grace_s: float) -> None:
        self._db = db
        self._middleware = middleware
        self._grace_s = grace_s
        self._schedule = loop_scheduler()
        # `anyio.current_time` works only in tasks, not in scheduled callbacks.
        self._now = current_token().backend_class.current_time
        #: Set once every handler has joined its group.
        self.ready = anyio.Event()
        self._stopping = anyio.Event()
        #: Encloses the handlers. Its deadline is the end of the grace period.
        self._scope = anyio.CancelScope()
        self._subscriptions: list[Subscription] = []
        self._error: ChronosError | None = None

    def stop(self, grace_s: float | None = None) -> None:
        """Begin to drain, or shorten the grace period. Safe in any thread or signal handler."""
        for subscription in self._subscriptions:
            subscription.close()
        self._schedule(lambda: self._drain(self._grace_s if grace_s is None else grace_s))

    async def run(self, handlers: Sequence[Handler]) -> None:
        """Run the handlers until drained; raise the error of a subscription that failed."""
        async with AsyncExitStack() as stack:
            for handler in handlers:
                subscription = self._db.consume(
                    handler.topic,
                    group=handler.group,
                    credits=handler.credits,
                    mode=handler.mode,
                    start=handler.start,
                    max_runtime=handler.timeout_s + _LEASE_MARGIN_S,
                )
                self._subscriptions.append(await stack.enter_async_context(subscription))
                log.info("%s handles %s in group %s", handler.name, handler.topic, handler.group)
            self.ready.set()
            if not self._stopping.is_set():
                with self._scope:
                    await self._consume(handlers)
                if self._scope.cancelled_caught:
                    log.warning("the grace period is over: unfinished events were released")
        if self._error is not None:
            raise self._error
        log.info("stopped")

    async def _consume(self, handlers: Sequence[Handler]) -> None:
        async with (
            open_portal() as portal,
            background_tasks() as timers,
            anyio.create_task_group() as tasks,
        ):
            for handler, subscription in zip(handlers, self._subscriptions, strict=True):
                subscription.supervised = True
                events = Intake(subscription, handler.rate, self._stopping)
                consumer = Consumer(handler, self._middleware)
                timers.start_soon(consumer.enforce_timeouts)
                for _ in range(handler.concurrency):
                    tasks.start_soon(self._serve, consumer, events, Bridge(portal))

    async def _serve(self, consumer: Consumer, events: Intake, bridge: Bridge) -> None:
        try:
            await consumer.serve(events, self._db, bridge)
        except ChronosError as error:
            if self._error is None:
                self._error = error
                log.error("a subscription failed: %r", str(error))
                self._drain(self._grace_s)

    def _drain(self, grace_s: float) -> None:
        if not self._stopping.is_set():
            log.info("stopping: running handlers have %g s to finish", grace_s)
        self._stopping.set()
        self._scope.deadline = min(self._scope.deadline, self._now() + grace_s)
        for subscription in self._subscriptions:
            subscription.close()
