"""The agenda's order, alarms and bounded turns."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.scheduling.agenda import WakeQueue
from chronosdb.testing.clock import WallClock
from tests.support.agendas import DrivenAgenda

START_MS = 1_000_000_000
HOUR_MS = 3_600_000


class Run:
    """An agenda, its wall clock, and the calls that it has made with their times."""

    def __init__(self, clock):
        self._now_s = clock.current_time
        self.wall = WallClock(START_MS)
        self.clock = Clock(self.wall)
        self.loop = DrivenAgenda(self.clock)
        self.agenda = self.loop.agenda
        self.calls = []
        self.a = partial(self._note, "a")
        self.b = partial(self._note, "b")

    def _note(self, name):
        self.calls.append((name, round(self._now_s() * 1000)))


@asynccontextmanager
async def running(clock):
    run = Run(clock)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run.clock.watch)
        nursery.start_soon(run.loop.run)
        yield run
        nursery.cancel_scope.cancel()


async def test_ready_work_is_called_once_in_order(autojump_clock):
    async with running(autojump_clock) as run:
        for work in (run.b, run.a, run.b):
            run.agenda.soon(work)
        await trio.sleep(1)
        assert run.calls == [("b", 0), ("a", 0)]


@pytest.mark.parametrize("delays_ms", [(10, 5000), (5000, 10)])
async def test_only_the_earliest_alarm_of_a_callback_rings(autojump_clock, delays_ms):
    async with running(autojump_clock) as run:
        for delay_ms in delays_ms:
            run.agenda.at(START_MS + delay_ms, run.a)
            await trio.sleep(0.001)
        await trio.sleep(10)
        assert run.calls == [("a", 10)]


async def test_delays_meet_at_a_tick(autojump_clock):
    async with running(autojump_clock) as run:
        run.agenda.after(10, run.a, 50)
        run.agenda.after(40, run.b, 50)
        await trio.sleep(1)
        assert run.calls == [("a", 50), ("b", 50)]


async def test_cancelled_work_is_not_called(autojump_clock):
    async with running(autojump_clock) as run:
        run.agenda.soon(run.a)
        run.agenda.after(10, run.a)
        run.agenda.after(20, run.b)
        run.agenda.cancel(run.a)
        await trio.sleep(1)
        assert run.calls == [("b", 20)]


async def test_outdated_alarms_do_not_pile_up(autojump_clock):
    async with running(autojump_clock) as run:
        run.agenda.after(5, run.b)
        for delay_ms in range(2000, 9, -1):
            run.agenda.after(delay_ms, run.a)
        assert len(run.agenda._heap) < 100
        await trio.sleep(3)
        assert run.calls == [("b", 5), ("a", 10)]


@pytest.mark.parametrize("step_ms", [-HOUR_MS, HOUR_MS])
async def test_a_clock_step_rings_every_alarm(autojump_clock, step_ms):
    """A delay must not grow by an hour, and deadlines are computed again."""
    async with running(autojump_clock) as run:
        run.agenda.after(100_000, run.a)
        await trio.sleep(0.1)
        run.wall.offset_ms += step_ms
        await trio.sleep(1)
        assert run.calls == [("a", 500)]


async def test_a_turn_ends_after_some_hundred_calls(autojump_clock):
    run = Run(autojump_clock)
    for _ in range(1000):
        run.agenda.soon(partial(run.a))
    run.loop.turn()
    assert len(run.calls) == 256


async def test_a_turn_ends_after_a_few_milliseconds(autojump_clock):
    run = Run(autojump_clock)
    run.agenda.soon(partial(autojump_clock.jump, 0.005))
    run.agenda.soon(run.a)
    run.loop.turn()
    assert not run.calls
    run.loop.turn()
    assert run.calls == [("a", 5)]


async def test_work_for_the_next_turn_queues_behind_the_others(autojump_clock):
    run = Run(autojump_clock)
    run.agenda.soon(partial(run.agenda.next_turn, run.a))
    run.agenda.soon(run.b)
    run.loop.turn()
    assert not run.calls
    run.loop.turn()
    assert run.calls == [("b", 0), ("a", 0)]


async def test_a_queue_runs_few_callbacks_in_each_turn(autojump_clock):
    run = Run(autojump_clock)
    called = []
    queue = WakeQueue(run.agenda, 2)
    for number in range(5):
        queue.add(partial(called.append, number))
    for count in (2, 4, 5):
        run.agenda.run_turn(START_MS)
        assert called == list(range(count))
