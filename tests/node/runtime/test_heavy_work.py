"""Heavy work takes one step at a time, and always goes on (I26, I40)."""

from types import SimpleNamespace

import pytest
import trio

from chronosdb.node.runtime.scheduling.heavy_work import HeavyWork

pytestmark = pytest.mark.usefixtures("autojump_clock")


def node_with(*, process_load, loop_load=0):
    return HeavyWork(
        SimpleNamespace(
            process_cpu_s=lambda: process_load * trio.current_time(),
            loop_cpu_s=lambda: loop_load * trio.current_time(),
        )
    )


async def starts_ms(*steps, seconds=0.01):
    """Queue steps in this order, and return when each began."""
    began = [None] * len(steps)

    async def take(index):
        async with steps[index]():
            began[index] = round(1000 * trio.current_time())
            await trio.sleep(seconds)

    async with trio.open_nursery() as nursery:
        for index in range(len(steps)):
            nursery.start_soon(take, index)
            await trio.testing.wait_all_tasks_blocked()
    return began


async def test_steps_run_one_after_the_other():
    heavy = node_with(process_load=1)
    assert await starts_ms(*[heavy.step] * 3) == [0, 10, 20]


async def test_a_step_that_waits_for_the_disk_holds_up_no_other():
    heavy = node_with(process_load=0)
    assert await starts_ms(*[heavy.step] * 3, seconds=60) == [0, 5, 10]


async def test_a_stuck_step_only_delays_the_others_on_a_busy_node():
    heavy = node_with(process_load=1)
    assert await starts_ms(heavy.chore, heavy.step, heavy.chore, seconds=60) == [0, 100, 1100]


async def test_a_request_waits_for_one_chore():
    heavy = node_with(process_load=1)
    assert await starts_ms(*[heavy.chore] * 3, heavy.step) == [0, 20, 30, 10]


@pytest.mark.parametrize(("load", "interval_ms"), [(0, 10), (0.25, 20), (1, 50)])
async def test_chores_rest_longer_on_a_busier_node(load, interval_ms):
    heavy = node_with(process_load=1, loop_load=load)
    *_, before, last = await starts_ms(*[heavy.chore] * 20)
    assert last - before == interval_ms
