"""A registered handler, and the middleware around its calls."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, TypeAlias

from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.worker.signature import Source
from chronosdb.wire.choices import Mode
from chronosdb.wire.event import Time


@dataclass(frozen=True, slots=True)
class Handler:
    """A function with its validated options; see `Worker.handler`."""

    name: str
    call: Source
    threaded: bool
    topic: str
    group: str
    mode: Mode | None
    start: Time
    concurrency: int
    credits: int
    buffer_bytes: int
    timeout_s: float
    rate: float | None
    group_rate: float | None
    max_lost_threads: int
    priority: int
    strict_concurrency: bool


@dataclass(frozen=True, slots=True)
class Job:
    """One call of a handler, as middleware sees it."""

    #: A `SyncDelivery` in `def` middleware.
    event: Delivery
    topic: str
    group: str
    #: The name of the handler function.
    handler: str


Outcome: TypeAlias = Literal["ok", "error", "timeout", "retry", "reject", "stopped"]


@dataclass(frozen=True, slots=True)
class CallReport:
    """A finished call of a handler, as `Worker.run` passes it to `on_call`."""

    topic: str
    group: str
    handler: str
    outcome: Outcome
    duration_s: float
    #: From the event's due time to the start of the call. None for a later attempt.
    lateness_s: float | None


#: `function(job, call_next)`. Both functions are `async def`, or neither is.
Middleware: TypeAlias = Callable[[Job, Callable[[], Any]], object]
Invoke: TypeAlias = Callable[[Delivery], Awaitable[object]]


def with_middleware[T](
    invoke: Callable[[Any], T], handler: Handler, middleware: Sequence[Middleware]
) -> Callable[[Any], T]:
    """Return a function that calls `invoke(event)` inside `middleware`, the first outermost.

    `invoke` and the middleware must be of the same kind: all async, or all blocking.
    """

    def wrapped(event: Any) -> Any:
        job = Job(event, handler.topic, handler.group, handler.name)
        call_next: Callable[[], object] = partial(invoke, event)
        for layer in reversed(middleware):
            call_next = partial(layer, job, call_next)
        return call_next()

    return wrapped if middleware else invoke


def timeout_error(handler: Handler) -> TimeoutError:
    """Return the error of a call that exceeded the handler's timeout."""
    return TimeoutError(f"the handler exceeded its timeout of {handler.timeout_s:g} s")
