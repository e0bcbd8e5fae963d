"""A registered handler, and the middleware around its calls."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal, TypeAlias

from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.consuming.outcomes import Reject, RetryLater
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.worker.signature import Source
from chronosdb.wire.choices import Mode
from chronosdb.wire.event import Time

#: The least time for which a thread's call may go on after its timeout.
OVERDUE_S: Final = 300.0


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

    @property
    def overdue_s(self) -> float:
        """How long a call may go on after its timeout, because nothing can interrupt it."""
        return max(self.timeout_s, OVERDUE_S) if self.threaded else 0.0


Outcome: TypeAlias = Literal["ok", "error", "timeout", "retry", "reject", "stopped"]
#: Returns the failure that an exception of a call stands for, if any.
Judge: TypeAlias = Callable[[BaseException], BaseException | None]


def outcome_of(error: BaseException) -> Outcome:
    """Classify an exception that a call has raised by itself. A task group may have wrapped it."""
    match list(leaf_exceptions(error)):
        case [Reject()]:
            return "reject"
        case [RetryLater()]:
            return "retry"
    return "error"


def own_failure(error: BaseException) -> BaseException | None:
    """Judge an exception that is not the worker's cancellation of its call."""
    is_ctrl_c = any(isinstance(one, KeyboardInterrupt) for one in leaf_exceptions(error))
    return None if is_ctrl_c or outcome_of(error) == "retry" else error


@dataclass(frozen=True, slots=True)
class Job:
    """One call of a handler, as middleware sees it."""

    #: A `SyncDelivery` in `def` middleware.
    event: Delivery
    topic: str
    group: str
    #: The name of the handler function.
    handler: str
    _judge: Judge = field(default=own_failure, repr=False, compare=False)

    def failure(self, error: BaseException) -> BaseException | None:
        """Return the failure that the worker sees in an exception of `call_next`.

        That is None for `RetryLater`, and if a stop or a shutdown has cancelled the call. Any other
        cancellation, as of a task that the handler has awaited, is a failure.
        """
        return self._judge(error)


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
    invoke: Callable[[Any], T],
    handler: Handler,
    middleware: Sequence[Middleware],
    judge: Judge = own_failure,
) -> Callable[[Any], T]:
    """Return a function that calls `invoke(event)` inside `middleware`, the first outermost.

    `invoke` and the middleware must be of the same kind: all async, or all blocking.
    """

    def wrapped(event: Any) -> Any:
        job = Job(event, handler.topic, handler.group, handler.name, judge)
        call_next: Callable[[], object] = partial(invoke, event)
        for layer in reversed(middleware):
            call_next = partial(layer, job, call_next)
        return call_next()

    return wrapped if middleware else invoke


def timeout_error(handler: Handler) -> TimeoutError:
    """Return the error of a call that exceeded the handler's timeout."""
    return TimeoutError(f"the handler exceeded its timeout of {handler.timeout_s:g} s")
