"""One run of a worker: joining the groups, consuming and draining."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, closing, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import anyio
from anyio.lowlevel import current_token

from chronosdb.client.client import Client
from chronosdb.client.consuming.subscription import Subscription, settlement_of
from chronosdb.client.joining import join_group
from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.client.runtime.threads import loop_scheduler
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.sync.portal import open_portal
from chronosdb.client.worker import internals
from chronosdb.client.worker.asyncio_slot import AsyncioSlot
from chronosdb.client.worker.call_scope import CallScope, PlainScope
from chronosdb.client.worker.consumer import Consumer, WorkerStuck
from chronosdb.client.worker.demand import Demand
from chronosdb.client.worker.handler import CallReport, Handler, Middleware
from chronosdb.client.worker.intake import Intake
from chronosdb.client.worker.signature import is_async
from chronosdb.client.worker.slot import UNWIND_S, Slot
from chronosdb.client.worker.startup_retry import StartupRetry
from chronosdb.client.worker.turns import HandlerLane, Seat, Turns
from chronosdb.wire.errors import ChronosError

#: A lease outlasts a call's timeout and its time to unwind by this long. The worker's nack, which
#: gives the reason for the failure, then arrives before the lease expires.
_NACK_S: Final = 2.0
#: After the grace period, the last acks and releases get this long to reach a node.
_LEAVE_S: Final = 1.0
#: A suspended handler tries again after pauses between these, and says so this often.
_FIRST_PAUSE_S: Final = 1.0
_LONGEST_PAUSE_S: Final = 10.0
_REMINDER_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """The state of a worker, for health checks."""

    #: Whether the worker runs and has joined all its groups.
    ready: bool = False
    #: Whether it is ready and not stuck, and can take events or is handling one.
    healthy: bool = False
    #: Whether a call has outlived its timeout, and can be neither interrupted nor replaced.
    stuck: bool = False
    #: The threads that are still in a call that timed out.
    lost_threads: int = 0
    #: The longest timeout of its handlers.
    timeout_s: float = 0.0
    #: In a cluster, the topic and number of each partition to whose leader it cannot connect.
    unreachable: tuple[tuple[str, int], ...] = ()
    #: Under `Worker.running`, the handlers that cannot go on for now, and will join again.
    suspended: tuple[str, ...] = ()


@dataclass(slots=True)
class _Member:
    """One handler in its group."""

    handler: Handler
    #: Closing this leaves the group.
    membership: AsyncExitStack
    subscription: Subscription
    #: Its tasks that still take events, and the scopes of those that serve its subscription.
    slots: int = 0
    timers: list[anyio.CancelScope] = field(default_factory=list)
    #: Why it is suspended.
    error: ChronosError | WorkerStuck | None = None

    async def run_timer(self, timer: Callable[[], Awaitable[None]]) -> None:
        with anyio.CancelScope() as scope:
            self.timers.append(scope)
            await timer()


class Supervisor:
    """Owns the subscriptions and tasks of one run of a worker.

    To *drain* is to take no more events and let the running calls finish. Calls that are still
    running after the grace period are cancelled, and their events are released.

    An error that ends a handler drains the worker. With `suspends`, that handler only leaves its
    group until it can go on, because nobody would restart the process.
    """

    def __init__(
        self,
        db: Client,
        middleware: Sequence[Middleware],
        grace_s: float,
        max_events: int | None,
        on_call: Callable[[CallReport], None] | None,
        *,
        concurrency: int | None,
        suspends: bool,
    ) -> None:
        self._suspends = suspends
        self._turns = None if concurrency is None else Turns(concurrency, db._seams.gather_s)  # noqa: SLF001
        self._events_left = max_events
        self._on_call = on_call
        self._consumers: list[Consumer] = []
        self._timeout_s = 0.0
        self._lowest = 0
        self._topics: list[str] = []
        self._db = db
        self._middleware = middleware
        self._on_asyncio = isinstance(current_token().native_token, asyncio.AbstractEventLoop)
        self._scope_type = CallScope
        self._has_async_middleware = any(map(is_async, middleware))
        # On asyncio, the handler and its middleware unwind one after the other.
        unwinds = 2 if self._on_asyncio and self._has_async_middleware else 1
        #: How long a call may outlast its timeout.
        self._margin_s = unwinds * UNWIND_S + _NACK_S
        self._grace_s = grace_s
        self._schedule = loop_scheduler()
        # `anyio.current_time` works only in tasks, not in scheduled callbacks.
        self._now = current_token().backend_class.current_time
        #: Set once every handler has joined its group.
        self.ready = anyio.Event()
        #: Called then, before the first call of a handler.
        self.on_ready: Callable[[], None] = lambda: None
        self._stopping = anyio.Event()
        #: Set by `stop`, which can end the subscriptions before the event loop sets `_stopping`.
        self._is_stop_requested = False
        #: Encloses the handlers. Its deadline is the end of the grace period.
        self._scope = anyio.CancelScope()
        #: Encloses joining and leaving the groups as well, which can hang if no node answers.
        self._outer_scope = anyio.CancelScope()
        self._members: list[_Member] = []
        self._error: ChronosError | WorkerStuck | None = None

    def stop(self, grace_s: float | None = None) -> None:
        """Begin to drain, or shorten the grace period. Safe in any thread or signal handler."""
        self._is_stop_requested = True
        for member in self._members:
            member.subscription.close()
        self._schedule(lambda: self._drain(self._grace_s if grace_s is None else grace_s))

    def status(self) -> WorkerStatus:
        """Return the current state."""
        ready = bool(self._consumers)
        consumers = self._consumers
        stuck = any(consumer.stuck for consumer in consumers)
        receiving = all(one.subscription.connected for one in self._members)
        suspended = tuple(one.handler.name for one in self._members if one.error)
        works = receiving or any(one.busy for one in consumers)
        healthy = ready and works and not (stuck or suspended)
        lost = sum(consumer.lost_threads for consumer in consumers)
        unreachable = self._db._cluster.unreachable(self._topics)  # noqa: SLF001 - not public
        return WorkerStatus(ready, healthy, stuck, lost, self._timeout_s, unreachable, suspended)

    async def run(self, handlers: Sequence[Handler], busy_wait_s: float | None = None) -> None:
        """Run the handlers until drained; raise the error of a subscription that failed."""
        self._topics = [handler.topic for handler in handlers]
        with self._outer_scope:
            if self._on_asyncio and not await internals.are_usable():
                self._scope_type = PlainScope
            await self._run_with_startup_retry(handlers, StartupRetry(self._now, busy_wait_s))
        if self._outer_scope.cancelled_caught:
            log.warning("no node answered in the shutdown grace: events may be delivered again")
        for error in filter(None, [self._error, *(one.error for one in self._members)]):
            raise error
        if not (self._is_stop_requested or self._stopping.is_set()):
            raise RuntimeError(
                "the worker has ended because other code cancelled one of its tasks:"
                " call `worker.stop()`, or cancel only the task that runs the worker"
            )
        log.info("stopped")

    async def _run_with_startup_retry(
        self, handlers: Sequence[Handler], startup: StartupRetry
    ) -> None:
        """Start again while a node is too busy. Leaving the other groups frees their events."""
        retry = self._db._cluster.retry  # noqa: SLF001 - not public
        for delay_s in retry.delays_s():
            try:
                await self._join_and_consume(handlers)
            except ChronosError as error:
                if self.ready.is_set() or not startup.should_retry(error):
                    raise
                retry.check_loop()
                log.warning("waiting to start: %r", str(error))
            else:
                return
            self._members = []
            with anyio.move_on_after(delay_s):
                await self._stopping.wait()
                return

    async def _join_and_consume(self, handlers: Sequence[Handler]) -> None:
        """Join each handler's group, consume until the worker has drained, and leave the groups."""
        self._lowest = min(handler.priority for handler in handlers)
        async with AsyncExitStack() as stack:
            for handler in handlers:
                own = await stack.enter_async_context(AsyncExitStack())
                self._members.append(_Member(handler, own, await self._join(handler, own)))
                log.info("%s handles %s in group %s", handler.name, handler.topic, handler.group)
                if not handler.threaded and not all(map(is_async, self._middleware)):
                    log.warning("`def` middleware skips the `async def` handler %s", handler.name)
            self.ready.set()
            self.on_ready()
            if not self._stopping.is_set():
                with self._scope:
                    await self._consume()
                self._consumers.clear()
                if self._scope.cancelled_caught:
                    log.warning("the shutdown grace is over: unfinished events were released")
                # Handlers may have been slow to unwind, so the time to leave starts now at the
                # earliest.
                self._outer_scope.deadline = max(self._scope.deadline, self._now()) + _LEAVE_S

    async def _join(self, handler: Handler, membership: AsyncExitStack) -> Subscription:
        """Join a handler's group until `membership` is closed."""
        where = handler.topic, handler.group
        if handler.group_rate is not None:
            create = self._db._create_group  # noqa: SLF001 - not public
            await create(*where, handler.mode, handler.start, handler.group_rate)
        consume = partial(
            self._db.consume,
            handler.topic,
            group=handler.group,
            credits=handler.credits,
            start=handler.start,
            max_runtime=handler.timeout_s + handler.overdue_s + self._margin_s,
            buffer_bytes=handler.buffer_bytes,
            # The next call can hold the GIL before the previous call's ack is written, so allow for
            # the length of two calls.
            max_stall=2 * (handler.timeout_s + self._margin_s),
            # A handler of higher priority needs its next events in the buffer already. Otherwise
            # other handlers would take its turns while it waits for them.
            slots=handler.concurrency * (2 if handler.priority > self._lowest else 1),
        )
        joining = join_group(consume, self._db.group, *where, handler.mode, if_new="shared")
        return await membership.enter_async_context(joining)

    async def _consume(self) -> None:
        """Start each handler's tasks and its timeout timer, and wait until all tasks have ended."""
        async with (
            open_portal() as portal,
            background_tasks() as timers,
            anyio.create_task_group() as tasks,
        ):
            shared = self._turns and Demand(self._turns)
            if shared:
                timers.start_soon(shared.run)

            def start(member: _Member, consumer: Consumer) -> None:
                handler = member.handler
                subscription = member.subscription
                settlement_of(subscription).supervised = True
                turns = self._turns
                lane = None if turns is None else HandlerLane(turns, handler, subscription)
                events = Intake(lane or subscription, handler.rate, self._stopping)
                demand = shared or Demand(None)
                demand.add(handler, subscription, events, lane)
                if not shared:
                    timers.start_soon(member.run_timer, demand.run)
                timers.start_soon(member.run_timer, partial(consumer.enforce_stops, subscription))

                async def serve() -> None:
                    await self._serve(member, consumer, events, lane, partial(Bridge, portal))
                    member.slots -= 1
                    if member.error is not None and not member.slots:
                        demand.remove(handler)
                        if await self._rejoin(member, consumer):
                            start(member, consumer)

                member.slots = handler.concurrency
                for _ in range(handler.concurrency):
                    tasks.start_soon(serve)

            for member in self._members:
                on_start = None if self._events_left is None else self._count_event
                consumer = Consumer(
                    member.handler, self._db, on_start, self._on_call, margin_s=self._margin_s
                )
                self._consumers.append(consumer)
                self._timeout_s = max(self._timeout_s, member.handler.timeout_s)
                timers.start_soon(consumer.enforce_timeouts)
                start(member, consumer)

    async def _serve(
        self,
        member: _Member,
        consumer: Consumer,
        events: Intake,
        lane: HandlerLane | None,
        new_bridge: Callable[[], Bridge],
    ) -> None:
        """Run one task of a handler. After a fatal error, suspend the handler or drain the worker."""
        handler = member.handler
        arguments = handler, self._middleware, self._db, new_bridge
        try:
            with nullcontext(events) if lane is None else closing(Seat(lane, events)) as own:
                if self._on_asyncio and (self._has_async_middleware or not handler.threaded):
                    await consumer.serve(own, partial(AsyncioSlot, *arguments, self._scope_type))
                else:
                    await consumer.serve(own, partial(Slot, *arguments))
        except (ChronosError, WorkerStuck) as error:
            if self._suspends:
                member.error = member.error or error
                member.subscription.close()
            elif self._error is None:
                self._error = error
                log.error("the worker cannot go on: %r", str(error))
                self._drain(self._grace_s)

    async def _rejoin(self, member: _Member, consumer: Consumer) -> bool:
        """Leave a group, and join it again once the handler can go on. Return False at a stop."""
        handler = member.handler
        while member.timers:
            member.timers.pop().cancel()
        with suppress(ChronosError):
            await member.membership.aclose()
        pause_s = _FIRST_PAUSE_S
        remind_s = -math.inf
        while not self._stopping.is_set():
            if self._now() >= remind_s:
                remind_s = self._now() + _REMINDER_S
                log.error("%s is suspended until it can go on: %r", handler.name, str(member.error))
            with anyio.move_on_after(pause_s):
                await self._stopping.wait()
                break
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
            if consumer.lost_threads > handler.max_lost_threads:
                continue
            try:
                member.subscription = await self._join(handler, member.membership)
            except ChronosError as error:
                member.error = error
            else:
                member.error = None
                log.warning("%s handles %s again", handler.name, handler.topic)
                return not self._is_stop_requested
        return False

    def _count_event(self) -> None:
        """Count a call towards `max_events`, and begin to drain when the limit is reached."""
        assert self._events_left is not None
        self._events_left -= 1
        if not self._events_left:
            log.info("stopping: the event limit is reached")
            # Nobody is waiting for this stop, so the running calls may take as long as they need.
            self._drain(math.inf)

    def _drain(self, grace_s: float) -> None:
        """Stop taking events, and give the running calls `grace_s` seconds to finish.

        A later call can shorten the grace period, but not extend it.
        """
        if not self._stopping.is_set() and grace_s < math.inf:
            log.info("stopping: running handlers have %g s to finish", grace_s)
        self._stopping.set()
        self._scope.deadline = min(self._scope.deadline, self._now() + grace_s)
        if not self._consumers:
            self._outer_scope.deadline = self._scope.deadline + _LEAVE_S
        for member in self._members:
            member.subscription.close()
