"""Running a coroutine with its own context variables, at a fraction of the cost of a task."""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any, TypeVar

T = TypeVar("T")


@types.coroutine
def in_context(context: Context, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await a coroutine, and run each of its steps in `context`."""
    resume: Callable[[Any], Any] = coroutine.send
    value = None
    while True:
        try:
            request = context.run(resume, value)
        except StopIteration as end:
            result: T = end.value
            return result
        try:
            resume, value = coroutine.send, (yield request)
        except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
            resume, value = coroutine.throw, error


def awaited_by(coroutine: Any) -> Any:
    """Return what a suspended coroutine awaits, looking through `in_context`."""
    awaited = coroutine.cr_await
    if getattr(awaited, "gi_code", None) is in_context.__code__:
        return awaited.gi_frame.f_locals["coroutine"]
    return awaited
