"""The timeouts and the cancel scope that short requests share."""

from contextlib import closing

import pytest
import trio

from chronosdb.node.runtime.clocks.timeouts import Timeouts
from chronosdb.node.runtime.concurrency.reusable_scope import ReusableScope

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def test_each_wait_times_out_at_its_own_time_unless_it_has_ended():
    timeouts = Timeouts(10)
    times = []
    timeouts.start(pytest.fail)
    for pause_s in (1, 2, 50):
        await trio.sleep(pause_s)
        timeouts.stop(pytest.fail)
        for _ in range(40):
            timeouts.start(lambda: times.append(trio.current_time()))
    await trio.sleep(99)
    assert times == [11] * 40 + [13] * 40 + [63] * 40


async def is_cancelled(scope):
    with scope:
        await trio.sleep(1)
        return False
    return True


async def test_a_cancel_between_blocks_affects_only_the_next_block():
    with closing(ReusableScope()) as scope:
        assert not await is_cancelled(scope)
        scope.cancel()
        await trio.sleep(1)
        assert await is_cancelled(scope)
        scope.reset()
        assert not await is_cancelled(scope)


async def test_a_cancel_that_comes_too_late_ends_with_its_block():
    with closing(ReusableScope()) as scope:
        with scope:
            scope.cancel()
        await trio.sleep(1)
    assert trio.current_time() == 1


async def test_an_outer_cancel_passes_through():
    with trio.move_on_after(0.5) as outer, closing(ReusableScope()) as scope:
        await is_cancelled(scope)
    assert outer.cancelled_caught
