"""The tasks of a webhook's calls are reused, and no event is lost between them."""

from contextlib import closing

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.frontends.webhooks.callers import Callers


async def run_two(between=lambda *_: None, during=lambda _scope: None):
    """Deliver two events one after the other, and return the task of each."""
    tasks = []

    async def deliver(_event, scope):
        tasks.append(trio.lowlevel.current_task())
        during(scope)

    async with trio.open_nursery() as nursery:
        with closing(Callers(nursery, deliver)) as callers:
            callers.start("first")
            await wait_all_tasks_blocked()
            between(nursery, callers)
            callers.start("second")
    return tasks


async def test_an_idle_task_makes_the_next_call():
    first, second = await run_two()
    assert first is second


async def test_a_stop_that_comes_as_a_call_ends_does_not_reach_the_next():
    first, second = await run_two(during=trio.CancelScope.cancel)
    assert first is not second


@pytest.mark.parametrize(
    "between",
    [lambda nursery, _: nursery.cancel_scope.cancel(), lambda _, callers: callers.end_idle()],
)
async def test_an_event_reaches_a_task_while_the_idle_ones_end(between):
    assert len(await run_two(between)) == 2
