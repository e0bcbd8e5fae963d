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
    return None if request is _ENDED else drive(context.run, coroutine, request)


async def run_in(context: Context, coroutine: Coroutine[Any, Any, None]) -> None:
    """Await a coroutine, and run each of its steps in `context`."""
    if rest := start_in(context, coroutine):
        await rest


def awaited_by(coroutine: Any) -> Any:
    """Return the object that a suspended coroutine awaits, looking through `start_in`'s wrapper."""
    awaited = coroutine.cr_await
    if getattr(awaited, "gi_code", None) is drive.__code__:
        return awaited.gi_frame.f_locals["coroutine"]
    return awaited


@types.coroutine
def drive(
    run: Callable[[Callable[[Any], Any], Any], Any], coroutine: Any, request: object
) -> Generator[Any, Any, Any]:
    """Drive a started coroutine to its end, as `await` does, but make each step through `run`.

    `run(function, argument)` must call that function. `request` is the value that the coroutine has
    last yielded for the event loop.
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
            request = run(resume, value)
        except StopIteration as end:
            return end.value
        finally:
            # An exception's traceback has this frame and often the future that raised it. Such a
            # cycle would keep the coroutine's variables alive until the next garbage collection.
            value = None
