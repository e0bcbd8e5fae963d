"""Background tasks whose lifetime is tied to an `async with` block."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
from anyio.abc import TaskGroup


@asynccontextmanager
async def background_tasks() -> AsyncIterator[TaskGroup]:
    """Yield a task group that is cancelled when the block ends.

    Unlike a plain task group, it does not wrap the block's exception in an ExceptionGroup. On
    asyncio, one task may enter the block and another leave it, as test fixtures and web framework
    hooks do.
    """
    owner = _task_on_asyncio()
    async with _inline() if owner is None else _hosted(owner) as tasks:
        yield tasks


@asynccontextmanager
async def _inline() -> AsyncIterator[TaskGroup]:
    """Yield a task group that is owned by the current task and cancelled on exit.

    An exception from the `async with` block is not wrapped in an ExceptionGroup.
    """
    tasks = anyio.create_task_group()
    await tasks.__aenter__()
    try:
        yield tasks
    finally:
        tasks.cancel_scope.cancel()
        await tasks.__aexit__(None, None, None)


@asynccontextmanager
async def _hosted(owner: asyncio.Task[object]) -> AsyncIterator[TaskGroup]:
    """Yield a task group that is owned by a separate asyncio task.

    A task group must be entered and exited by the same task. The separate task does both, so
    callers may enter this context in one task and exit it in another.
    """
    begun = asyncio.Event()
    over = asyncio.Event()
    groups: list[TaskGroup] = []

    async def host() -> None:
        try:
            async with _inline() as tasks:
                groups.append(tasks)
                begun.set()
                await over.wait()
        finally:
            if not over.is_set():
                # A background task crashed. Cancel the block so that it does not hang.
                owner.cancel()

    hosting = asyncio.create_task(host())
    try:
        await begun.wait()
        yield groups[0]
    finally:
        if hosting.done() and asyncio.current_task() is owner:
            owner.uncancel()
        over.set()
        await hosting


def _task_on_asyncio() -> asyncio.Task[object] | None:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # This is trio.
        return None
    # trio may be running inside an asyncio task, as in a notebook.
    return task if anyio.get_current_task().id == id(task) else None
