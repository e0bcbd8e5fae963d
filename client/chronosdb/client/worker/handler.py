"""A registered handler, and the middleware around its calls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.worker.signature import Source
from chronosdb.wire.event import Time


@dataclass(frozen=True, slots=True)
class Handler:
    """A function with its validated options; see `Worker.handler`."""

    name: str
    call: Source
    threaded: bool
    topic: str
    group: str
    mode: str
    start: Time
    concurrency: int
    credits: int
    timeout_s: float
    rate: float | None


@dataclass(frozen=True, slots=True)
class Job:
    """One call of a handler, as middleware sees it."""

    event: Delivery
    topic: str
    group: str
    #: The name of the handler function.
    handler: str


Middleware: TypeAlias = Callable[[Job, Callable[[], Awaitable[object]]], Awaitable[object]]
Invoke: TypeAlias = Callable[[Delivery], Awaitable[object]]


def with_middleware(invoke: Invoke, handler: Handler, middleware: Sequence[Middleware]) -> Invoke:
    """Wrap the calls of a handler in middleware, with the first one outermost."""

    def wrapped(event: Delivery) -> Awaitable[object]:
        job = Job(event, handler.topic, handler.group, handler.name)
        call_next = partial(invoke, event)
        for layer in reversed(middleware):
            call_next = partial(layer, job, call_next)
        return call_next()

    return wrapped if middleware else invoke
