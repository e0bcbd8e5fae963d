"""A worker that starts beside a busy node waits for it (I42)."""

import pytest
import trio

from chronosdb.client import AuthError, Overloaded, Timeout
from chronosdb.wire import messages as m
from tests.client.fake_node import fails_with, node_and_client, stays_silent
from tests.client.worker.support import worker_of

pytestmark = pytest.mark.usefixtures("autojump_clock")
BUSY = fails_with(Overloaded("busy"))


async def handle(_event):
    pass


@pytest.mark.parametrize(
    ("answers", "busy_wait"),
    [([BUSY] * 30, None), ([stays_silent] * 3, None)],
    ids=["busy", "late"],
)
async def test_it_joins_after_the_clients_timeout(answers, busy_wait, caplog):
    async with node_and_client("t") as (node, db):
        node.script(m.Subscribe, *answers)
        async with worker_of(handle).running(db, busy_wait=busy_wait):
            assert len(node.members) == 1
    assert "waiting to start" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize(("error", "seconds"), [(Overloaded("busy"), 310), (AuthError("no"), 0)])
async def test_the_wait_has_a_limit(error, seconds):
    async with node_and_client("t") as (node, db):
        node.script(m.Subscribe, *[fails_with(error)] * 1000)
        with pytest.raises(type(error)):
            await worker_of(handle).run(db, signals=False)
        assert trio.current_time() == pytest.approx(seconds, rel=0.04)


@pytest.mark.parametrize(("busy_wait", "seconds"), [(0, 10), ("25s", 30)])
async def test_the_caller_can_shorten_the_wait(busy_wait, seconds):
    async with node_and_client("t") as (node, db):
        node.script(m.Subscribe, *[BUSY] * 1000)
        with pytest.raises(Overloaded):
            await worker_of(handle).run(db, signals=False, busy_wait=busy_wait)
        assert trio.current_time() == pytest.approx(seconds, abs=3)


async def test_only_the_join_that_succeeds_is_logged(caplog):
    caplog.set_level("INFO")
    async with node_and_client("t") as (node, db):
        node.script(m.Subscribe, *[BUSY] * 30)
        async with worker_of(handle).running(db):
            assert caplog.text.count("joining group") == 1


async def test_a_stop_ends_the_wait():
    worker = worker_of(handle)
    async with node_and_client("t") as (node, db):
        node.script(m.Subscribe, *[BUSY] * 15, lambda *_: worker.stop(60), *[BUSY] * 1000)
        with trio.fail_after(30):
            await worker.run(db, signals=False)


async def test_a_chosen_wait_also_covers_a_silent_node():
    async with node_and_client("t") as (node, db):
        node.script(m.Subscribe, *[stays_silent] * 2)
        node.script(m.Ping, *[stays_silent] * 2)
        async with worker_of(handle).running(db, busy_wait="1m"):
            assert len(node.members) == 1


async def test_a_silent_node_fails_the_start_after_the_clients_timeout():
    async with node_and_client("t") as (node, db):
        node.script(m.Subscribe, *[stays_silent] * 100)
        node.script(m.Ping, *[stays_silent] * 100)
        with pytest.raises(Timeout):
            await worker_of(handle).run(db, signals=False)
        assert trio.current_time() == pytest.approx(10, abs=3)
