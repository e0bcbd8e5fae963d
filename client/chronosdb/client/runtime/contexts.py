"""Running a coroutine with its own context variables, at a fraction of the cost of a task."""

from __future__ import annotations

import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context
from typing import Any, Final

_ENDED: Final = object()


def start_in(context: Context, coroutine: Coroutine[Any, Any, None]) -> Awaitable[None] | None:
    """Run a coroutine in `context` until it first has to wait.

    Return None if it has finished. Otherwise return an awaitable that runs the rest of it. The
    caller must await that at once, because the event loop has not yet seen what the coroutine waits
    for.
    """
    request = context.run(next, coroutine.__await__(), _ENDED)
    return None if request is _ENDED else _rest(context, coroutine, request)


async def run_in(context: Context, coroutine: Coroutine[Any, Any, None]) -> None:
    """Await a coroutine, and run each of its steps in `context`."""
    if rest := start_in(context, coroutine):
        await rest


def awaited_by(coroutine: Any) -> Any:
    """Return the object that a suspended coroutine awaits, looking through `start_in`'s wrapper."""
    awaited = coroutine.cr_await
    if getattr(awaited, "gi_code", None) is _rest.__code__:
        return awaited.gi_frame.f_locals["coroutine"]
    return awaited


@types.coroutine
def _rest(
    context: Context, coroutine: Coroutine[Any, Any, None], request: object
) -> Generator[Any, Any, None]:
    """Drive a started coroutine to its end, as `await` does, but run each step in `context`.

    `request` is the value that it has last yielded for the event loop.
    """
    resume: Callable[[Any], Any]
    while True:
        try:
            value = yield request
            resume = coroutine.send
        except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
            resume = coroutine.throw
            value = error
        try:
            request = context.run(resume, value)
        except StopIteration:
            return
