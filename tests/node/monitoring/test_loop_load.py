"""The event loop's busy share, and the wait of deliveries for their turn."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from chronosdb.node.monitoring import loop_load
from chronosdb.node.partition.writing.lateness import Lateness
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.loop import driver
from tests.support.agendas import DrivenAgenda
from tests.support.in_process import broker


@asynccontextmanager
async def measured():
    loop = DrivenAgenda(Clock(lambda: int(trio.current_time() * 1e9)))
    senders = loop.agenda
    load = loop_load.LoopLoad(senders, Lateness())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(loop.run)
        nursery.start_soon(load.run, driver.current_driver() or SimpleNamespace(idle_s=0))
        yield load, senders
        nursery.cancel_scope.cancel()


def test_the_share_follows_a_real_loop_from_idle_to_busy(monkeypatch):
    monkeypatch.setattr(loop_load, "_SAMPLE_S", 0.01)
    driver.run(be_idle_and_then_busy)


async def be_idle_and_then_busy():
    with trio.fail_after(30):
        async with measured() as (load, _):
            assert load.busy() is None
            while load.busy() is None or load.busy() > 0.2:  # noqa: ASYNC110 - polls the share
                await trio.sleep(0.05)
            while load.busy() < 1:
                await trio.lowlevel.checkpoint()


@pytest.mark.parametrize(("groups", "is_late"), [(10, False), (100, True)])
async def test_deliveries_that_wait_long_for_their_turn_are_late(clock, groups, is_late):
    async with measured() as (load, senders):

        def start_sending():
            def send():
                clock.jump(0.005)
                senders.soon(send)

            senders.soon(send)

        for _ in range(groups):
            start_sending()
        await trio.sleep(5)
        assert bool(load.lateness.recent()) is is_late


async def test_under_virtual_time_the_share_is_unknown(clock):
    async with broker(clock) as node, node.library() as db:
        await trio.sleep(5)
        assert (await db.stats()).busy is None
        assert [one.busy for one in (await db.cluster.status()).nodes] == [None]
