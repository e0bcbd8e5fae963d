"""Slow, stale and missing names only delay (I39)."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import anyio
import pytest
from anyio.abc import SocketAttribute

from chronosdb.client import ConnectionLost, Seams, connect
from chronosdb.client.network import dialer
from chronosdb.client.network.addresses import parse_addresses
from chronosdb.client.network.known_addresses import KnownAddresses
from chronosdb.client.runtime import names
from chronosdb.client.runtime.names import NODE_NAMES, Names
from chronosdb.client.runtime.seams import open_tcp
from chronosdb.node.runtime.environment import TcpNetwork, open_first
from chronosdb.wire import messages as m
from chronosdb.wire.limits import PROTOCOL_VERSION
from tests.client.greeter import serve


class Resolver:
    """Gives `answer` while `awake` is set."""

    def __init__(self):
        self.answer = ["127.0.0.1"]
        self.asked = []
        self.awake = threading.Event()
        self.awake.set()

    def __call__(self, host):
        self.asked.append(host)
        self.awake.wait(30)
        if isinstance(self.answer, int):
            raise socket.gaierror(self.answer, "no answer")
        return self.answer

    def sleep(self, seconds):
        self.awake.clear()
        threading.Timer(seconds, self.awake.set).start()


@pytest.fixture
def resolver(monkeypatch):
    monkeypatch.setattr(names, "resolve_host", one := Resolver())
    yield one
    one.awake.set()
    NODE_NAMES.clear()


@asynccontextmanager
async def listening():
    listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
    async with listener, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, serve)
        yield listener.extra(SocketAttribute.local_port)
        tasks.cancel_scope.cancel()


async def test_a_lookup_outlives_a_peers_attempt(resolver):
    resolver.awake.clear()
    for _ in range(3):
        with anyio.move_on_after(0.01):
            await TcpNetwork().open_stream("a.test", 1)
    lookup = NODE_NAMES.look_up("a.test")
    resolver.awake.set()
    assert await lookup.addresses() == ["127.0.0.1"]
    assert resolver.asked == ["a.test"]


@pytest.mark.long
async def test_the_last_answer_stands_in_for_a_slow_lookup(resolver):
    network = TcpNetwork()
    await network.resolve("a.test")
    resolver.awake.clear()
    resolver.answer = ["127.0.0.2"]
    assert await network.resolve("a.test") == ["127.0.0.1"]


async def test_the_last_answer_outlasts_the_name_servers(resolver):
    await NODE_NAMES.look_up("a.test").addresses()
    resolver.answer = socket.EAI_AGAIN
    assert await NODE_NAMES.look_up("a.test").addresses() == ["127.0.0.1"]


@pytest.mark.parametrize(("keep_s", "failure"), [(60, socket.EAI_NONAME), (0, socket.EAI_AGAIN)])
async def test_a_withdrawn_or_old_answer_is_not_used(resolver, keep_s, failure):
    cache = Names(keep_s)
    await cache.look_up("a.test").addresses()
    resolver.answer = failure
    with pytest.raises(OSError, match="no answer"):
        await cache.look_up("a.test").addresses(fresh=True)


async def test_threads_are_limited(resolver, monkeypatch):
    monkeypatch.setattr(names, "THREADS_MAX", 1)
    resolver.awake.clear()
    cache = Names()
    cache.look_up("a.test")
    with pytest.raises(OSError, match="check the name servers"):
        await cache.look_up("b.test").addresses()


@pytest.mark.long
async def test_a_lookup_does_not_count_against_the_time_to_connect(resolver, monkeypatch):
    monkeypatch.setattr(dialer, "DIAL_S", 0.5)
    resolver.sleep(1.2)
    async with listening() as port, connect(f"a.test:{port},b.test:{port}") as db:
        assert await db.ping() > 0


@pytest.mark.long
async def test_a_hung_lookup_does_not_hold_up_another_address(resolver):
    resolver.awake.clear()
    async with listening() as port, connect(f"a.test:{port},127.0.0.1:{port}") as db:
        assert await db.ping() > 0


@pytest.mark.long
async def test_a_hung_lookup_does_not_hold_up_a_reconnect_to_another_address(resolver):
    resolver.awake.clear()
    async with listening() as port:
        pass
    addresses = KnownAddresses(parse_addresses(f"127.0.0.1:{port},a.test:{port}"))
    one = dialer.Dialer(addresses, None, open_tcp, Seams(), NODE_NAMES.look_up)
    with anyio.fail_after(10), pytest.raises(ConnectionLost) as caught:
        await one.dial()
    assert caught.value.retryable


@pytest.mark.long
async def test_connect_waits_for_the_new_answer_if_the_old_one_fails(resolver):
    resolver.answer = ["127.0.0.2"]
    await NODE_NAMES.look_up("a.test").addresses()
    resolver.answer = ["127.0.0.1"]
    resolver.sleep(0.5)
    async with listening() as port, connect(f"a.test:{port}") as db:
        assert await db.ping() > 0


def test_a_full_thread_pool_delays_nothing():
    async def check():
        release = threading.Event()
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        async with listening() as port:
            busy = loop.run_in_executor(None, release.wait, 15)
            async with connect(f"localhost:{port}"):
                assert not busy.done()
            release.set()

    asyncio.run(check())


@pytest.mark.usefixtures("autojump_clock")
async def test_a_node_passes_quickly_over_dead_addresses():
    async def dial(address, _port):
        if address == "dead":
            await anyio.sleep_forever()
        return address

    with anyio.fail_after(1.1):
        assert await open_first(dial, ["dead"] * 4 + ["live"], 1) == "live"


async def _denied_after_a_connection(resolver, port, token=None):
    hello = m.Hello(PROTOCOL_VERSION, "test", token)
    addresses = KnownAddresses(parse_addresses(f"a.test:{port}"))
    one = dialer.Dialer(addresses, hello, open_tcp, Seams(), NODE_NAMES.look_up)
    one.store.adopt(await _welcome(one))
    resolver.answer = socket.EAI_NONAME
    return one


async def _welcome(one):
    connection = await one.dial()
    await connection.discard(ConnectionLost("done"))
    return connection.welcome


@pytest.mark.parametrize(("token", "keep_s"), [(None, 3600), ("secret", 60)])
async def test_a_denied_name_keeps_its_address_for_a_while(resolver, monkeypatch, token, keep_s):
    now_s = 0
    monkeypatch.setattr(names, "monotonic_ms", lambda: 1000 * now_s)
    async with listening() as port:
        one = await _denied_after_a_connection(resolver, port, token)
        assert await _welcome(one)
        now_s = keep_s - 1
        assert await _welcome(one)
        now_s = keep_s
        with pytest.raises(ConnectionLost):
            await one.dial()


async def test_a_denied_names_address_must_lead_to_the_same_store(resolver):
    async with listening() as port:
        one = await _denied_after_a_connection(resolver, port)
        one.store.cluster_id = "ours"
        with pytest.raises(ConnectionLost, match="belongs to another cluster"):
            await one.dial()
