"""The driver does its own work without trio's scheduler, and never keeps trio from running."""

import os
import time
from contextlib import asynccontextmanager
from functools import partial, wraps

import pytest
import trio

from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.loop import driver
from chronosdb.node.runtime.loop.poller import current_poller
from tests.support.agendas import DrivenAgenda


def driven(test):
    @wraps(test)
    def run(**fixtures):
        driver.run(partial(test, **fixtures))

    return run


@asynccontextmanager
async def running():
    loop = DrivenAgenda(Clock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(loop.run)
        yield loop.agenda
        nursery.cancel_scope.cancel()


class Passes(trio.abc.Instrument):
    count = 0

    def after_io_wait(self, _timeout):
        self.count += 1


@driven
async def test_timers_and_descriptors_are_served_without_passes_of_trio():
    fd = os.eventfd(1)
    left = list(range(50))
    trio.lowlevel.add_instrument(passes := Passes())
    async with running() as agenda:

        def on_readable():
            os.eventfd_read(fd)
            if more := left.pop():
                agenda.after(1, partial(os.eventfd_write, fd, 1))
            return bool(more)

        await current_poller().watch(fd, on_readable)
    current_poller().forget(fd)
    os.close(fd)
    assert passes.count < 25


@pytest.mark.parametrize(
    "wait",
    [
        partial(trio.sleep, 0.001),
        lambda: wait_until(next_tick_s(0.001)),
        partial(trio.to_thread.run_sync, int),
    ],
)
@pytest.mark.parametrize("is_busy", [False, True])
@driven
async def test_trio_gets_its_deadlines_and_input_at_once(monkeypatch, wait, is_busy):
    monkeypatch.setattr(driver, "_PASS_EVERY_S", 10)
    async with running() as agenda:

        def spin():
            agenda.soon(spin)

        if is_busy:
            spin()
        began_s = time.monotonic()
        for _ in range(5):
            await wait()
        assert time.monotonic() - began_s < 10


@driven
async def test_a_task_that_never_waits_does_not_hold_up_timers():
    async with running() as agenda:
        agenda.after(2, (called := trio.Event()).set)
        with trio.fail_after(10):
            while not called.is_set():
                await trio.lowlevel.checkpoint()


@driven
async def test_a_deadline_that_a_callback_sets_is_noticed(monkeypatch):
    monkeypatch.setattr(driver, "_PASS_EVERY_S", 0.02)
    async with running() as agenda:
        with trio.fail_after(10), trio.CancelScope() as scope:
            agenda.after(2, lambda: setattr(scope, "relative_deadline", 0.001))
            await trio.sleep_forever()


@pytest.mark.long
@driven
async def test_a_timer_is_kept_to_less_than_a_millisecond_and_never_early():
    """Takes the best of many tries, to tolerate load. epoll rounds these waits up by 0.9 ms."""
    found = []
    async with running() as agenda:
        for _ in range(100):
            while not 0.85 < time.time_ns() / 1e6 % 1 < 0.95:
                pass
            agenda.at(due_ms := time.time_ns() // 1_000_000 + 3, (called := trio.Event()).set)
            await called.wait()
            found.append(time.time_ns() / 1e6 - due_ms)
    assert 0 <= min(found) < 0.6


@pytest.mark.parametrize("is_cancelled", [False, True])
@driven
async def test_the_error_of_a_turn_is_raised_in_the_driving_task(is_cancelled):
    loop = DrivenAgenda(Clock())

    def fail():
        if is_cancelled:
            scope.cancel()
        raise KeyError

    loop.agenda.soon(fail)
    with pytest.raises(KeyError), trio.move_on_after(10) as scope:
        await loop.run()


def test_without_proc_tasks_do_the_same_work(monkeypatch, caplog):
    async def main():
        async with running() as agenda:
            agenda.after(1, (called := trio.Event()).set)
            await called.wait()
        return driver.current_driver()

    monkeypatch.setattr(driver, "_epoll_descriptors", set)
    assert driver.run(main) is None
    assert "/proc is not mounted" in caplog.text


def test_a_failure_of_the_driver_itself_ends_the_run():
    async def main():
        current_poller().poll = None
        await trio.sleep(10)

    with pytest.raises(trio.TrioInternalError):
        driver.run(main)
