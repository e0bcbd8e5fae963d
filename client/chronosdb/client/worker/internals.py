"""The private parts of anyio and asyncio that `CallScope` uses, and a trial of each (I37).

A version bound does not cover these names, and a tight one would collide with applications' own.
"""

import asyncio
import inspect
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, Final

import anyio
from anyio.abc import AsyncResource

from chronosdb.client.runtime.contexts import waiting_frames
from chronosdb.client.runtime.log import worker_log

_BACKEND: Final = "anyio._backends._asyncio"
_RESOURCE_EXIT: Final = "AsyncResource.__aexit__"
_RUN_PROCESS: Final = "run_process"
#: By the name of each part: whether it has passed its trial in this process.
_verdicts: Final[dict[str, bool]] = {}


def waiter_of(task: Any) -> asyncio.Future[Any] | None:
    """Return the future that a task waits for."""
    waiter: asyncio.Future[Any] | None = task._fut_waiter  # noqa: SLF001 - as anyio does
    return waiter


def open_scopes(outermost: anyio.CancelScope, task: object) -> list[anyio.CancelScope]:
    """Return the scopes that a task is in, from `outermost` on."""
    scopes: list[Any] = [outermost]
    for scope in scopes:
        scopes += (one for one in scope._child_scopes if one._host_task is task)  # noqa: SLF001
    return scopes


def move_scopes(outer: Any, inner: Any, task: object) -> None:
    """Give a new task two nested scopes that an ended task has left open."""
    backend = sys.modules[_BACKEND]
    outer._host_task = inner._host_task = task  # noqa: SLF001
    inner._tasks = {task}  # noqa: SLF001
    backend._task_states[task] = backend.TaskState(None, inner)  # noqa: SLF001 - as a task group does


def forget_task(task: object) -> None:
    """Let a task end inside its scopes, which would otherwise keep it in memory."""
    del sys.modules[_BACKEND]._task_states[task]  # noqa: SLF001


def ending_group(call: object) -> anyio.CancelScope | None:
    """Return the scope of the task group that a call is leaving without an exception, if any."""
    names = waiting_frames(call, "anyio").get("TaskGroup.__aexit__")
    return None if not names or names["exc_val"] else names["self"].cancel_scope


def awaits_process(call: object) -> bool:
    """Tell whether a cancelled `anyio.run_process` waits for a repetition to kill its process."""
    frames = waiting_frames(call, "anyio")
    error = frames.get(_RESOURCE_EXIT, {}).get("exc_val")
    return _RUN_PROCESS in frames and isinstance(error, asyncio.CancelledError)


async def are_usable() -> bool:
    """Tell whether the functions above work. The first call tries them, and warns if they do not."""
    if not _verdicts:
        verdicts = {name: await _passes(trial) for name, trial in _TRIALS.items()}
        if not _verdicts and not all(verdicts.values()):
            worker_log.warning(
                "ChronosDB does not recognize the installed version of %s. So a cancelled call is"
                " never acked, and its cleanup can await only inside a shielded anyio.CancelScope."
                " Upgrade ChronosDB, or go back to the earlier version",
                ", ".join(name for name, has_passed in verdicts.items() if not has_passed),
            )
        _verdicts.update(verdicts)
    return all(_verdicts.values())


async def _passes(trial: Callable[[], Awaitable[bool]]) -> bool:
    try:
        return await trial()
    except Exception:  # noqa: BLE001 - a changed library can fail in any way
        return False


async def _try_waiter() -> bool:
    task = asyncio.current_task()

    async def look() -> object:
        await asyncio.sleep(0)  # An eager task begins before the other one waits.
        return waiter_of(task)

    looking = asyncio.create_task(look())
    return await looking is looking


async def _try_scopes() -> bool:
    with anyio.CancelScope() as outer, anyio.CancelScope() as inner:
        await asyncio.sleep(0)
        return open_scopes(outer, asyncio.current_task()) == [outer, inner]
    return False


async def _try_moving() -> bool:
    """Move two scopes to another task, which the outer one must then cancel."""
    outer = anyio.CancelScope()
    inner = anyio.CancelScope()

    async def first() -> None:
        await asyncio.sleep(0)
        outer.__enter__()
        inner.__enter__()
        forget_task(asyncio.current_task())

    async def second() -> bool:
        move_scopes(outer, inner, asyncio.current_task())
        with anyio.CancelScope():
            outer.cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
                await asyncio.sleep(0)
                return False
        inner.__exit__(None, None, None)
        outer.__exit__(None, None, None)
        return True

    await asyncio.create_task(first())
    return await asyncio.create_task(second())


async def _try_frames() -> bool:
    """Leave a task group inside every kind of wrapper that `waiting_frames` must see through."""
    found = []

    async def look(scope: anyio.CancelScope) -> None:
        await asyncio.sleep(0)
        found.append(ending_group(call.__await__()) is scope)

    async def generator() -> AsyncGenerator[None]:
        try:
            yield
        finally:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(look, tasks.cancel_scope)

    async def closer() -> AsyncGenerator[None]:
        async with aclosing(generator()) as inner:
            await anext(inner)
        yield

    async def run() -> None:
        async with aclosing(closer()) as outer:
            await anext(outer, None)

    await (call := run())
    return found == [True]


async def _try_process() -> bool:
    """Check only the names, because a trial would start a process."""
    leave = AsyncResource.__aexit__.__code__
    names = leave.co_qualname, inspect.unwrap(anyio.run_process).__code__.co_qualname
    return names == (_RESOURCE_EXIT, _RUN_PROCESS) and "exc_val" in leave.co_varnames


_TRIALS: Final = {
    "asyncio's tasks": _try_waiter,
    "anyio's cancel scopes": _try_scopes,
    "anyio's tasks": _try_moving,
    "anyio's task groups or Python's coroutines": _try_frames,
    "anyio's processes": _try_process,
}
