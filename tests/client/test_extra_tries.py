"""Extra connections get past a frozen node, and spare a slow one (I42)."""

import anyio
import pytest
import trio

from chronosdb.client import ConnectionLost, connect
from chronosdb.client.network import dialer
from chronosdb.client.runtime.extra_tries import ExtraTries, ResponseTimes
from chronosdb.wire import messages as m
from tests.client.fake_node import client_of, running_node, stays_silent
from tests.client.virtual_time import both_backends


@both_backends
async def test_a_frozen_node_gets_five_connections():
    async with running_node() as node:
        node.script(m.Hello, *[stays_silent] * 20)
        with pytest.raises(ConnectionLost):
            async with client_of(node):
                pass
        assert len(node.dialled) == 5


@both_backends
async def test_a_slow_nodes_first_connection_is_kept():
    async def answer_late():
        await anyio.sleep(4.5)
        node._answer(node.peers[0], node.got(m.Hello)[0])

    async with running_node() as node, anyio.create_task_group() as tasks:
        node.script(m.Hello, *[stays_silent] * 20)
        tasks.start_soon(answer_late)
        async with client_of(node) as db:
            assert await db.create_topic("t")


@pytest.mark.usefixtures("autojump_clock")
async def test_a_handshake_that_makes_progress_gets_no_rival(monkeypatch, nursery):
    async def answer_late():
        await trio.sleep(0.4)
        node.handle(node.peers[0], node.got(m.Hello)[0])

    async def slow_tls(stream, *_):
        await trio.sleep(0.45)
        return stream

    monkeypatch.setattr(dialer, "start_tls", slow_tls)
    async with running_node() as node:
        node.script(m.Hello, lambda *_: nursery.start_soon(answer_late))
        async with connect("node", tls=True, stream_factory=node.dial):
            assert len(node.dialled) == 1


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize(
    ("took_s", "age_s", "unit", "delay_s"),
    [(0.01, 0, 0, 0.5), (0.01, 0, 1, 0.75), (2, 0, 0, 4), (2, 60, 0, 0.5)],
)
async def test_the_delay_follows_recent_response_times(took_s, age_s, unit, delay_s):
    times = ResponseTimes()
    times.note(took_s)
    await trio.sleep(age_s)
    await ExtraTries(times, lambda: unit).wait(anyio.Event(), 0)
    assert trio.current_time() == pytest.approx(age_s + delay_s)
