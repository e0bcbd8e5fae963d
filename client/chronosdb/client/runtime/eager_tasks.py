"""asyncio tasks that begin at once, instead of in the event loop's next round."""

from __future__ import annotations

import asyncio
import operator
import sys
import types
from collections.abc import Coroutine, Generator
from contextvars import Context
from typing import Any

from chronosdb.client.runtime.contexts import drive

if sys.version_info >= (3, 12):

    def start_task(
        caller: asyncio.Task[Any], coroutine: Coroutine[Any, Any, None], context: Context
    ) -> asyncio.Task[None] | None:
        """Run a coroutine in a new task until it first has to wait. `caller` is the current task.

        Return the task, or None if the coroutine has returned.
        """
        task = asyncio.Task(coroutine, loop=caller.get_loop(), context=context, eager_start=True)
        return None if task.done() and not task.cancelled() and not task.exception() else task

else:

    def start_task(
        caller: asyncio.Task[Any], coroutine: Coroutine[Any, Any, None], context: Context
    ) -> asyncio.Task[None] | None:
        """Do the same without `eager_start`, with the functions of "Extending asyncio"."""
        loop = caller.get_loop()
        steps = _with_early_step(coroutine)
        task = asyncio.Task(steps, loop=loop, context=context)
        asyncio._leave_task(loop, caller)  # noqa: SLF001 - documented
        asyncio._enter_task(loop, task)  # noqa: SLF001 - documented
        try:
            return task if context.run(steps.send, None) else None
        finally:
            asyncio._leave_task(loop, task)  # noqa: SLF001 - documented
            asyncio._enter_task(loop, caller)  # noqa: SLF001 - documented

    @types.coroutine
    def _pause(is_waiting: bool) -> Generator[bool, None, None]:
        """Return to `start_task`, and go on at the task's own first step."""
        yield is_waiting

    async def _with_early_step(coroutine: Coroutine[Any, Any, None]) -> None:
        """Make a coroutine's first step for `start_task`, and all others for the task."""
        request: Any = next(coroutine.__await__(), coroutine)
        if request is coroutine:
            await _pause(False)
            return
        # A task clears this flag of a future that it is given. Until then, no other can await it.
        if is_future := asyncio.isfuture(request):
            request._asyncio_future_blocking = False  # noqa: SLF001 - the protocol of futures
        try:
            await _pause(True)
        except asyncio.CancelledError as cancellation:
            # The task did not know the future yet. Cancel again, so that it passes that on.
            task = asyncio.current_task()
            assert task is not None
            task.uncancel()
            task.cancel(*cancellation.args)
        if is_future:
            request._asyncio_future_blocking = True  # noqa: SLF001 - the protocol of futures
        await drive(operator.call, coroutine, request)
