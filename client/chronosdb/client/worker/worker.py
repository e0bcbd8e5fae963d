"""The public `Worker` API."""

import inspect
import math
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import Final

import anyio

from chronosdb.client.client import Client
from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.runtime.registry import Registry
from chronosdb.client.worker.handler import CallReport, Handler, Middleware
from chronosdb.client.worker.removed import refusing
from chronosdb.client.worker.signals import TERMINATION, on_signals
from chronosdb.client.worker.signature import bind, is_async
from chronosdb.client.worker.supervisor import Supervisor, WorkerStatus
from chronosdb.common.arguments import (
    BUFFER_BYTES,
    check_buffer_bytes,
    check_count,
    check_credits,
    check_mode,
    check_name,
    span_ms,
)
from chronosdb.common.controls import check_control
from chronosdb.wire.choices import Mode
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Duration, Time
from chronosdb.wire.limits import WORKER_BUFFER

_MAX_CONCURRENCY: Final = 10_000
#: The limit of timeouts and grace periods.
_MAX_SPAN_MS: Final = 30 * 24 * 60 * 60 * 1000
#: The prefetch of a fair group.
_FAIR_PREFETCH: Final = 8
#: Buffered events can start in a burst, so a handler with a `group_rate` buffers only the events of
#: this many seconds.
_GROUP_RATE_BUFFER_S: Final = 0.1
#: By default, a handler may lose all its threads once, and this many more.
_SPARE_THREADS: Final = 16

_shared_middleware: Final = Registry[Middleware]()


def add_worker_middleware(function: Middleware) -> Callable[[], None]:
    """Register middleware for all workers that start from now on. It runs outside their own.

    Returns:
        A function that removes the middleware again. See also `Worker.middleware`.
    """
    return _shared_middleware.add(function)


class Worker:
    """A set of event handlers, started by `chronos worker`, `run` or `running`.

    Args:
        grace: The time that running handlers get to finish when the worker stops.
        lifespan: A function that takes the client and returns an async context manager. The worker
            enters it before joining any group, and exits it after draining.
        concurrency: The maximum number of simultaneous calls of all handlers together.
    """

    @refusing("task_per_call", "each call has an asyncio task of its own")
    def __init__(
        self,
        *,
        grace: Duration = 25.0,
        lifespan: Callable[[Client], AbstractAsyncContextManager[object]] = nullcontext,
        concurrency: int | None = None,
    ) -> None:
        if concurrency is not None:
            check_count("concurrency", concurrency, 1, _MAX_CONCURRENCY)
        self._concurrency = concurrency
        self._grace_s = _seconds("grace", grace)
        self._lifespan = lifespan
        self._handlers: dict[tuple[str, str], Handler] = {}
        self._middleware: list[Middleware] = []
        self._supervisors: list[Supervisor] = []

    @refusing("strict_concurrency", "a call that has timed out keeps its place until it returns")
    def handler[F: Callable[..., object]](
        self,
        topic: str,
        *,
        group: str,
        concurrency: int = 1,
        timeout: Duration = 300.0,
        rate: float | None = None,
        group_rate: float | None = None,
        mode: Mode | None = None,
        start: Time = "earliest",
        credits: int | None = None,  # noqa: A002 - public API name
        buffer_bytes: int = BUFFER_BYTES,
        max_lost_threads: int | None = None,
        priority: int = 0,
    ) -> Callable[[F], F]:
        """Return a decorator that registers a function to handle the events of `topic`.

        An `async def` function runs on the event loop, and a `def` function in threads. Returning
        acks the event and an exception retries it; see also `RetryLater` and `Reject`.

        A parameter receives the event if it is unannotated, a `Delivery` or a `SyncDelivery`, and
        the client if it is a `Client` or `SyncClient`. Otherwise it receives the payload: as
        `bytes`, as `str`, or as JSON decoded into its type. An undecodable event is dead-lettered.

        Args:
            topic: The topic to consume.
            group: The consumer group to join.
            concurrency: The maximum number of simultaneous calls in this worker.
            timeout: The time after which an async call is cancelled, and has failed. A `def` call
                cannot be, and gets as long again, or 5 minutes if that is longer.
            rate: The maximum number of calls per second in this worker.
            group_rate: The same for all workers together. It is stored with the group when the
                worker starts. A `rate` that was set with `Client.update_group` takes precedence.
            mode: The group's mode; see `Client.consume`. By default, an existing group keeps its
                mode and a new one is "shared".
            start: The position of a new group; see `Client.consume`.
            credits: The maximum number of events that are buffered or being handled.
            buffer_bytes: The limit on the size of the events that are buffered from one node.
            max_lost_threads: How many abandoned threads may still hang before the worker stops with
                `WorkerStuck`. The default is the concurrency plus 16.
            priority: Under the worker's own `concurrency`, a free call goes to the handler with the
                highest priority that has an event.

        Raises:
            InvalidArgument: an argument is invalid, or the topic and group have a handler already.
            TypeError: a parameter of the function cannot be supplied.
        """
        key = check_name("topic", topic), check_name("group", group)
        check_count("concurrency", concurrency, 1, _MAX_CONCURRENCY)
        if mode is not None:
            check_mode(mode)
        if not (timeout_s := _seconds("timeout", timeout)):
            raise InvalidArgument("timeout must be more than 0 seconds")
        if rate is not None and not (isinstance(rate, (int, float)) and 0 < rate < math.inf):
            raise InvalidArgument(f"rate must be more than 0 calls per second, not {rate!r}")
        if credits is not None and check_credits(credits) < concurrency:
            raise InvalidArgument(f"credits must be at least the concurrency, {concurrency}")
        if check_count("priority", priority, -100, 100) and self._concurrency is None:
            raise InvalidArgument("priority has no effect without Worker(concurrency=...)")
        check_buffer_bytes(buffer_bytes)
        lost = concurrency + _SPARE_THREADS if max_lost_threads is None else max_lost_threads
        check_count("max_lost_threads", lost, 0, 2 * _MAX_CONCURRENCY)
        prefetch = min(WORKER_BUFFER, math.ceil(rate or WORKER_BUFFER))
        # A new key's events wait behind the whole buffer, so keep the buffer small.
        if mode == "fair":
            prefetch = min(prefetch, max(concurrency, _FAIR_PREFETCH))
        if group_rate is not None:
            check_control("rate", group_rate, "group_rate")
            prefetch = min(prefetch, int(group_rate * _GROUP_RATE_BUFFER_S))

        def register(function: F) -> F:
            self._require_stopped()
            if key in self._handlers:
                raise InvalidArgument(
                    f"{self._handlers[key].name} already handles topic {topic!r} in group"
                    f" {group!r}: give another kind of job its own topic; a handler in a further group"
                    " would get every event of this one"
                )
            name = getattr(function, "__name__", f"{topic}/{group}")
            self._handlers[key] = Handler(
                name=name,
                call=bind(function, name),
                threaded=not is_async(function),
                topic=topic,
                group=group,
                mode=mode,
                start=start,
                concurrency=concurrency,
                credits=credits or concurrency + prefetch,
                buffer_bytes=buffer_bytes,
                timeout_s=timeout_s,
                rate=rate,
                group_rate=group_rate,
                max_lost_threads=lost,
                priority=priority,
            )
            return function

        return register

    def middleware[M: Middleware](self, function: M) -> M:
        """Register `function(job, call_next)` to run around every call of a handler.

        `call_next()` runs the later middleware and then the handler, and raises TimeoutError if
        the handler exceeds its timeout. An `async def` function runs on the event loop and awaits
        it. A `def` function runs inside those, in the thread of a `def` handler; it is skipped for
        async handlers.
        """
        self._require_stopped()
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("middleware cannot be a generator: replace `yield` with `call_next()`")
        self._middleware.append(function)
        return function

    async def run(
        self,
        db: Client,
        *,
        signals: bool = True,
        max_events: int | None = None,
        on_call: Callable[[CallReport], None] | None = None,
        busy_wait: Duration | None = None,
        on_ready: Callable[[], None] | None = None,
    ) -> None:
        """Handle events until `stop` is called or SIGTERM arrives, then drain and return.

        SIGTERM is left alone if `signals` is false or the application has a handler for it.
        Cancellation releases unfinished events without counting a failure. The worker also stops
        after `max_events` calls. `on_call` receives a report of each call, on the event loop and
        with the call's context variables. Joining waits five minutes for a node that is busy but
        answers. `busy_wait` replaces that time, and also applies to a node that is silent.
        `on_ready` is called once all groups are joined, before any handler.

        Raises:
            ChronosError: a group could not be joined, or a subscription failed permanently.
            WorkerStuck: too many threads hang; see `max_lost_threads`.
        """
        if max_events is not None:
            check_count("max_events", max_events, 1, sys.maxsize)
        wait_s = None if busy_wait is None else _seconds("busy_wait", busy_wait)
        with (
            self._supervised(db, max_events, on_call) as supervisor,
            on_signals(TERMINATION, supervisor.stop) if signals else nullcontext(),
        ):
            supervisor.on_ready = on_ready or supervisor.on_ready
            async with self._lifespan(db):
                await supervisor.run(list(self._handlers.values()), wait_s)

    @asynccontextmanager
    async def running(
        self, db: Client, *, busy_wait: Duration | None = None
    ) -> AsyncIterator[None]:
        """Handle events in the background during an `async with` block, and drain at its end.

        The block starts once all groups are joined, or raises the errors of `run`. Later, such an
        error only suspends its handler, which joins again when it can. If it still cannot at the
        end of the block, the error is raised then. No signal handler is installed. `busy_wait` is
        as for `run`.
        """
        wait_s = None if busy_wait is None else _seconds("busy_wait", busy_wait)
        errors: list[Exception] = []
        finished = anyio.Event()

        async def run() -> None:
            try:
                await supervisor.run(list(self._handlers.values()), wait_s)
            except Exception as error:  # noqa: BLE001 - raised in the block's task
                errors.append(error)
            supervisor.ready.set()
            finished.set()

        with self._supervised(db, suspends=True) as supervisor:
            async with self._lifespan(db), background_tasks() as tasks:
                tasks.start_soon(run)
                await supervisor.ready.wait()
                if not errors:
                    yield
                    supervisor.stop()
                    await finished.wait()
                if errors:
                    raise errors[0]

    def stop(self, grace: Duration | None = None) -> None:
        """Stop taking events, and give running handlers `grace` or the worker's default to finish.

        Returns at once, and is safe in a handler, another thread or a signal handler.
        """
        grace_s = None if grace is None else _seconds("grace", grace)
        for supervisor in self._supervisors.copy():
            supervisor.stop(grace_s)

    def status(self) -> WorkerStatus:
        """Return the worker's state, for a health check. Call this on the worker's event loop."""
        return self._supervisors[-1].status() if self._supervisors else WorkerStatus()

    @contextmanager
    def _supervised(
        self,
        db: object,
        max_events: int | None = None,
        on_call: Callable[[CallReport], None] | None = None,
        *,
        suspends: bool = False,
    ) -> Iterator[Supervisor]:
        """Create the supervisor of one run, and let `stop` and `status` find it meanwhile."""
        if not isinstance(db, Client):
            raise TypeError("a worker needs the async client: use `async with connect(...) as db`")
        if not self._handlers:
            raise InvalidArgument(
                "the worker has no handlers: import the modules that use @worker.handler first"
            )
        middleware = _shared_middleware + self._middleware
        supervisor = Supervisor(
            db,
            middleware,
            self._grace_s,
            max_events,
            on_call,
            concurrency=self._concurrency,
            suspends=suspends,
        )
        self._supervisors.append(supervisor)
        try:
            yield supervisor
        finally:
            self._supervisors.remove(supervisor)

    def _require_stopped(self) -> None:
        if self._supervisors:
            raise RuntimeError("register handlers and middleware before the worker runs")


def _seconds(what: str, duration: Duration) -> float:
    return span_ms(what, duration, _MAX_SPAN_MS) / 1000
