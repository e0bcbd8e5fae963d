"""asyncio tasks that begin at once, instead of in the event loop's next round."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine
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
        requests: list[Any] = []
        steps = _after_early_step(coroutine, context, requests)
        steps.send(None)
        task = asyncio.Task(steps, loop=loop)
        asyncio._leave_task(loop, caller)  # noqa: SLF001 - documented
        asyncio._enter_task(loop, task)  # noqa: SLF001 - documented
        request: Any = coroutine
        try:
            request = context.run(next, coroutine.__await__(), coroutine)
        finally:
            requests.append(request)
            asyncio._leave_task(loop, task)  # noqa: SLF001 - documented
            asyncio._enter_task(loop, caller)  # noqa: SLF001 - documented
        # A task clears this flag of a future that it is given. Until then, no other can await it.
        if asyncio.isfuture(request):
            request._asyncio_future_blocking = False  # noqa: SLF001 - the protocol of futures
        return None if request is coroutine else task

    async def _after_early_step(
        coroutine: Coroutine[Any, Any, None], context: Context, requests: list[Any]
    ) -> None:
        """Make all steps of a coroutine but the first, whose result arrives in `requests`."""
        cancelled_with = None
        # The first wait returns to `start_task`, and ends at the task's own first step. More are
        # needed only if the early step runs the event loop itself, as with nest_asyncio.
        wait_s = 0.0
        while not requests:
            try:
                await asyncio.sleep(wait_s)
            except asyncio.CancelledError as cancellation:
                cancelled_with = cancellation.args
            wait_s = 0.001
        if (request := requests.pop()) is coroutine:
            return
        if cancelled_with is not None:
            # The task did not know the future yet. Cancel again, so that it passes that on.
            task = asyncio.current_task()
            assert task is not None
            task.uncancel()
            task.cancel(*cancelled_with)
        if asyncio.isfuture(request):
            request._asyncio_future_blocking = True  # noqa: SLF001 - the protocol of futures
        await drive(context.run, coroutine, request)
