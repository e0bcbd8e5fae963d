"""Tasks that begin at once."""

import asyncio
import sys
from contextvars import copy_context

import pytest

from chronosdb.client.runtime.eager_tasks import start_task


def run_nested(rounds):
    """Run the event loop from inside a task, as nest_asyncio does."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    asyncio._leave_task(loop, task)
    for _ in range(rounds):
        loop.call_soon(int)
        loop._run_once()
    asyncio._enter_task(loop, task)


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="asyncio itself starts the task")
def test_the_first_step_may_run_the_event_loop():
    steps = []

    async def call():
        run_nested(3)
        steps.append("first")
        await asyncio.sleep(0)
        steps.append("second")

    async def main():
        await start_task(asyncio.current_task(), call(), copy_context())

    asyncio.run(main())
    assert steps == ["first", "second"]
