"""Stuck requests of some lanes leave slots for the others (I26)."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.runtime.concurrency.fair_slots import FairSlots


def fill(slots, lanes):
    """Let the lanes take slots in turn, and return how many they get in all."""
    return sum(slots.take(lane) for _ in range(100) for lane in lanes)


def test_one_lane_gets_the_whole_limit():
    assert fill(FairSlots(64), "a") == 64


def test_all_lanes_together_get_a_quarter_more():
    assert fill(FairSlots(64), range(200)) == 80


@pytest.mark.parametrize("stuck", [1, 2, 10])
def test_stuck_lanes_leave_a_slot_for_another(stuck):
    slots = FairSlots(64)
    fill(slots, range(stuck))
    assert slots.take("healthy")


async def test_a_freed_slot_goes_to_the_waiting_lane_that_holds_fewest():
    slots = FairSlots(4)
    fill(slots, "abcd")
    served = []

    async def wait(lane):
        await slots.wait(lane)
        served.append(lane)

    async with trio.open_nursery() as nursery:
        with trio.move_on_after(0):
            await wait("gone")
        for lane in ("b", "new"):
            nursery.start_soon(wait, lane)
            await wait_all_tasks_blocked()
        slots.release("a")
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert served == ["new"]
