"""Control messages do not wait behind large calls (I42)."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.node.peers.frames import Channel
from chronosdb.node.peers.membership import PeerInfo
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.testing.random_source import Random
from tests.node.peers.support import Node
from tests.support.memory_network import MemoryHosts

pytestmark = pytest.mark.usefixtures("autojump_clock")
MB = 1_000_000


@asynccontextmanager
async def slow_pair():
    """Yield two nodes at 1 MB/s, each with an endpoint `calls` that echoes."""
    hosts = MemoryHosts()
    hosts.bytes_per_s = MB
    pair = Node(hosts, "a", "b"), Node(hosts, "b", "a")
    async with trio.open_nursery() as nursery:
        for node in pair:
            node.calls = RpcEndpoint(node.peers, Random(node.host))
            node.calls.serve_without_task("echo", lambda _, body, respond: respond(body))
            await nursery.start(node.calls.run)
            await nursery.start(node.run)
        await trio.sleep(1)
        yield pair
        nursery.cancel_scope.cancel()


def fill(node, peer, size):
    while node.calls.call(peer, "echo", bytes(size), lambda _: None):
        pass


@pytest.mark.long
async def test_a_small_call_passes_full_queues_in_both_directions():
    async with slow_pair() as (a, b):
        fill(a, "b", MB)
        fill(b, "a", MB)
        with trio.fail_after(0.1):
            assert await a.calls.request("b", "echo", b"!") == b"!"


@pytest.mark.long
async def test_calls_leave_room_for_raft():
    async with slow_pair() as (a, b):
        fill(a, "b", 100_000)
        assert not a.peers.has_capacity("b")
        assert a.peers.has_capacity("b", Channel.RAFT)
        assert a.send("b", bytes(150_000))
        await trio.sleep(0.3)
        assert b.received == [("a", bytes(150_000))]


@pytest.mark.parametrize("firewall", ["refuses", "drops"])
async def test_a_link_does_without_a_second_connection_that_is_not_allowed(firewall, caplog):
    hosts = MemoryHosts()
    a = Node(hosts, "a", "b")
    b = Node(hosts, "b", "a")
    allowed = [a.network.open_stream]

    async def open_only_one(host, port):
        if allowed:
            return await allowed.pop()(host, port)
        if firewall == "drops":
            await trio.sleep_forever()
        raise ConnectionRefusedError

    a.network.open_stream = open_only_one
    b.peers.handle(Channel.CALLS, lambda peer, body: b.received.append((peer, body)))
    async with trio.open_nursery() as nursery:
        await nursery.start(b.run)
        await nursery.start(a.run)
        await trio.sleep(20)
        assert a.peers.send("b", Channel.CALLS, bytes(100_000))
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert b.received == [("a", bytes(100_000))]
    assert "no second connection to peer b" in caplog.text


@pytest.mark.parametrize("after_s", [0.05, 0.15], ids=["request", "response"])
async def test_a_broken_bulk_connection_fails_its_call_and_is_replaced(after_s):
    responses = []
    async with slow_pair() as (a, b):
        a.calls.call("b", "echo", bytes(100_000), responses.append)
        await trio.sleep(after_s)
        receiver, sender = (b, "a") if after_s < 0.1 else (a, "b")
        receiver.peers._listener._close((sender, True))
        await trio.sleep(0.5)
        assert responses == [None]
        assert await a.calls.request("b", "echo", bytes(100_000)) == bytes(100_000)


async def test_a_removed_peer_loses_both_connections():
    async with slow_pair() as (_, b):
        b.peers.set_peers({"a": PeerInfo("a:1", removed=True)})
        assert not b.peers._listener.connected


async def lose_the_probes(a, b):
    """Drop large packets, and make `a` connect again. Return the network."""
    hosts = a.network._hosts
    hosts.lose_large_packets("a", ["b"], 1400)
    b.peers._listener.drop("a")
    await trio.sleep(3)
    assert a.peers.unreached(0) == ["b"]
    return hosts


async def test_lost_probes_leave_the_first_connection_open_until_the_path_heals():
    async with slow_pair() as (a, b):
        hosts = await lose_the_probes(a, b)
        closes = []
        a.peers.watch(lambda _: None, closes.append)
        await trio.sleep(35)
        hosts.heal()
        await trio.sleep(12)
        assert a.peers.unreached(0) == []
        assert await a.calls.request("b", "echo", bytes(9000)) == bytes(9000)
        assert closes == []


async def test_a_large_call_behind_a_lost_probe_fails():
    async with slow_pair() as (a, b):
        await lose_the_probes(a, b)
        with trio.fail_after(11), pytest.raises(RpcFailed):
            await a.calls.request("b", "echo", bytes(9000))


async def test_raft_and_small_calls_pass_a_path_that_drops_large_packets():
    async with slow_pair() as (a, b):
        a.network._hosts.lose_large_packets("a", ["b"], 1400)
        assert a.send("b", bytes(9000))
        with trio.fail_after(0.1):
            assert await a.calls.request("b", "echo", bytes(4000)) == bytes(4000)
        assert b.received == [("a", bytes(9000))]
