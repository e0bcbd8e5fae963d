"""Waiting, priorities and eviction in a node-wide memory budget."""

from functools import partial

import pytest
import trio

from chronosdb.node.runtime.resources.budget import Budget, Share

MIB = 1024 * 1024


@pytest.fixture
async def budget(nursery):
    found = Budget(40 * MIB)
    nursery.start_soon(found.run)
    return found


def hold(budget, evicted, mib):
    share = Share(budget, partial(evicted.append, mib))
    share.resize(mib * MIB)
    return share


async def test_nobody_is_evicted_while_nothing_waits(budget, autojump_clock):
    del autojump_clock
    hold(budget, evicted := [], 39)
    await trio.sleep(60)
    assert evicted == []


async def test_a_page_waits_until_the_largest_stalled_holder_is_evicted(budget, autojump_clock):
    del autojump_clock
    evicted = []
    for mib in (5, 21, 9):
        hold(budget, evicted, mib)
    with await budget.turn(urgent=True):
        assert trio.current_time() == 0
    with await budget.turn():
        assert evicted == [21]
        assert budget.used == 14 * MIB
        assert 2 <= trio.current_time() < 2.2


async def test_a_holder_that_makes_progress_is_waited_for(budget, autojump_clock):
    del autojump_clock
    share = hold(budget, evicted := [], 40)
    woken = trio.Event()
    budget.when_room(woken.set)
    for _ in range(10):
        await trio.sleep(1)
        share.progressed()
    assert not woken.is_set()
    share.resize(39 * MIB)
    await woken.wait()
    assert evicted == []


async def test_memory_that_could_not_wait_starts_an_eviction(budget, autojump_clock):
    del autojump_clock
    hold(budget, evicted := [], 41)
    await trio.sleep(3)
    assert evicted == [41]
    assert budget.used == 0


async def test_responses_in_progress_hold_up_others_only_for_a_second(budget, autojump_clock):
    del autojump_clock
    slow = [await budget.turn() for _ in range(5)]
    with trio.move_on_after(0.5):
        slow.append(await budget.turn())
    assert len(slow) == 5
    with await budget.turn():
        assert 1 <= trio.current_time() < 1.2
