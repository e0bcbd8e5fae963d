"""The simulation's virtual clock."""

from functools import partial

import trio

from tests.simulation.leaping_clock import LeapingClock, call_at, sleep
from tests.simulation.virtual_time import in_virtual_time


def test_time_jumps_to_the_next_deadline_only_when_all_tasks_wait() -> None:
    seen: list[tuple[str, float]] = []

    async def wake(name: str, after_s: float) -> None:
        await trio.sleep(after_s)
        for _ in range(100):
            await trio.lowlevel.checkpoint()
        seen.append((name, trio.current_time()))

    async def live() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wake, "late", 86_400.0)
            nursery.start_soon(wake, "early", 0.25)

    trio.run(live, clock=LeapingClock())
    assert seen == [("early", 0.25), ("late", 86_400.0)]


@in_virtual_time
async def test_callbacks_and_task_deadlines_run_in_time_order() -> None:
    """Callbacks with equal times run in the order they were scheduled."""
    seen = list[tuple[str, float]]()

    def see(name: str) -> None:
        seen.append((name, trio.current_time()))

    for name, time_s in (("third", 2.0), ("first", 0.5), ("fourth", 2.0)):
        call_at(time_s, partial(see, name))
    await trio.sleep(1)
    see("second")
    await sleep(1)
    assert seen == [("first", 0.5), ("second", 1.0), ("third", 2.0), ("fourth", 2.0)]


@in_virtual_time
async def test_sleep_can_be_cancelled() -> None:
    with trio.move_on_after(1):
        await sleep(60)
    assert trio.current_time() == 1.0
