"""Reports the failures of handlers and Django tasks to Sentry: call `instrument()` once at start."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

import sentry_sdk

from chronosdb.client import Job, add_worker_middleware

__all__ = ["instrument", "uninstrument"]

_removers: Final[list[Callable[[], None]]] = []
_IS_REPORTING: Final = ContextVar("chronosdb.sentry", default=False)


def instrument() -> None:
    """In workers that start from now on, give each call a Sentry scope, and report its failure."""
    uninstrument()
    _removers.append(add_worker_middleware(_in_own_scope))


def uninstrument() -> None:
    """Undo `instrument`. Running workers go on reporting."""
    while _removers:
        _removers.pop()()


def describe_call(function: str, error: BaseException | None) -> None:
    """Record which function a handler calls, and report an error that the handler has caught."""
    if _IS_REPORTING.get():
        sentry_sdk.set_tag("chronosdb.handler", function)
        if error is not None:
            sentry_sdk.capture_exception(error)


async def _in_own_scope(job: Job, call_next: Callable[[], Awaitable[object]]) -> object:
    """Report a call's exception. If the worker's log reports it too, the SDK drops that repeat."""
    _IS_REPORTING.set(True)
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_new_propagation_context()
        scope.set_tag("chronosdb.topic", job.topic)
        scope.set_tag("chronosdb.group", job.group)
        scope.set_tag("chronosdb.handler", job.handler)
        scope.set_tag("chronosdb.message_id", job.event.message_id)
        try:
            return await call_next()
        except BaseException as error:
            if (failure := job.failure(error)) is not None:
                sentry_sdk.capture_exception(failure)
            raise
