"""Running a coroutine with its own context variables, at a fraction of the cost of a task."""

import gc
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from contextvars import Context
from typing import Any, Final

_ENDED: Final = object()
#: These types have no attribute for the coroutine or generator that they drive.
_WRAPPERS: Final = (
    "coroutine_wrapper",
    "async_generator_asend",
    "async_generator_athrow",
    "anext_awaitable",
)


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


def waiting_frames(awaited: Any, package: str) -> dict[str, Mapping[str, Any]]:
    """Return the variables of a package's functions in which a coroutine is suspended, by their names."""
    frames: dict[str, Mapping[str, Any]] = {}
    while awaited is not None:
        if isinstance(awaited, types.CoroutineType) and (frame := awaited.cr_frame):
            if frame.f_globals.get("__name__", "").startswith(f"{package}."):
                frames[frame.f_code.co_qualname] = frame.f_locals
            awaited = awaited_by(awaited)
        elif type(awaited).__name__ in _WRAPPERS:
            awaited = gc.get_referents(awaited)[0]
        else:
            awaited = getattr(awaited, "ag_await", None) or getattr(awaited, "gi_yieldfrom", None)
    return frames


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
