"""Peer connections over an in-memory network."""

import pickle
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.peers.frames import Channel, framed
from chronosdb.node.peers.listener import _HANDSHAKES_MAX
from chronosdb.node.peers.membership import PeerInfo
from chronosdb.node.peers.send_queue import BYTES_MAX
from tests.node.peers.support import Node
from tests.support.fixtures import fixture_of, parts_of
from tests.support.memory_network import MemoryHosts


@asynccontextmanager
async def _two(_clock: MockClock) -> AsyncIterator[tuple[Node, Node, MemoryHosts]]:
    hosts = MemoryHosts()
    a = Node(hosts, "a", "b")
    b = Node(hosts, "b", "a")
    async with trio.open_nursery() as nursery:
        await nursery.start(a.run)
        await nursery.start(b.run)
        await trio.sleep(1)
        yield a, b, hosts
        nursery.cancel_scope.cancel()


running = fixture_of(_two)
a, b, hosts = parts_of("running", 3)


@pytest.mark.long
async def test_frames_arrive_in_order_both_ways(a, b):
    bodies = [bytes([n]) * (n * 1000) for n in range(200)]
    assert all(a.send("b", body) for body in bodies)
    assert b.send("a", b"hello")
    await trio.sleep(1)
    assert b.received == [("a", body) for body in bodies]
    assert a.received == [("b", b"hello")]


async def test_frames_to_a_disconnected_peer_are_dropped():
    hosts = MemoryHosts()
    a = Node(hosts, "a", "b")
    async with trio.open_nursery() as nursery:
        await nursery.start(a.run)
        assert not a.send("b", b"x")
        assert not a.send("nobody", b"x")
        nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_a_slow_peer_costs_bounded_memory(a, hosts):
    hosts.cut("a", "b")
    assert a.peers.has_capacity("b")
    sent = 0
    while a.send("b", b"x" * 1_000_000):
        sent += 1_000_000
    assert not a.peers.has_capacity("b")
    assert BYTES_MAX - 1_000_000 <= sent <= BYTES_MAX


async def test_peers_reconnect_within_seconds_of_healing(a, b, hosts):
    hosts.isolate("a", ["b"])
    await trio.sleep(60)
    assert not a.peers.is_up("b")
    hosts.heal()
    await trio.sleep(5)
    assert a.send("b", b"again")
    await trio.sleep(1)
    assert b.received == [("a", b"again")]


@pytest.mark.long
async def test_a_slow_large_frame_does_not_time_out_the_connection(a, b, hosts):
    hosts.bytes_per_s = 50_000
    bodies = [bytes([n]) * 3_000_000 for n in range(2)]
    assert all(a.send("b", body) for body in bodies)
    await trio.sleep(130)
    assert b.received == [("a", body) for body in bodies]


async def test_only_the_newest_connection_delivers(a, b, hosts):
    hosts.isolate("a", ["b"])
    a.send("b", b"of the old connection")
    # The node restarts on another host before its peer notices.
    restarted = Node(hosts, "a", "b", host="a2")
    async with trio.open_nursery() as nursery:
        await nursery.start(restarted.run)
        await trio.sleep(0.3)
        restarted.send("b", b"of the new one")
        await trio.sleep(0.1)
        hosts.heal()
        await trio.sleep(0.5)
        nursery.cancel_scope.cancel()
    bodies = [body for _, body in b.received]
    assert b"of the new one" in bodies
    assert b"of the old connection" not in bodies[bodies.index(b"of the new one") :]


async def test_a_removed_peer_is_disconnected(a, b):
    b.peers.set_peers({"a": PeerInfo("a:1", removed=True)})
    await trio.sleep(0.1)
    assert not b.send("a", b"x")
    a.send("b", b"y")
    await trio.sleep(3)
    assert b.received == []
    assert a.peers.removal_error is not None
    assert "removed" in str(a.peers.removal_error)


async def test_disconnecting_in_the_middle_of_a_batch_stops_delivery(a, b):
    received = b.received

    def receive(peer: str, body: bytes) -> None:
        received.append((peer, body))
        b.peers.set_peers({})

    b.peers._handlers[Channel.RAFT] = receive
    for n in range(5):
        a.send("b", b"%d" % n)
    await trio.sleep(1)
    assert received == [("a", b"0")]


async def test_an_unknown_channel_closes_the_connection(autojump_clock, caplog):
    caplog.set_level("INFO")
    async with _two(autojump_clock) as (a, b, _):
        a.peers.send("b", 200, b"")
        await trio.sleep(0.5)
        assert "unknown channel 200" in caplog.text
        assert b.received == []


class Marker:
    """Fails the test if it is unpickled."""

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return (pytest.fail, ("something was unpickled",))


MALFORMED = [
    b"",
    b"\0",
    b"\xff" * 64,
    b"GET / HTTP/1.1\r\n\r\n",
    framed(pickle.dumps(Marker())),
    pickle.dumps(Marker()),
    framed(b"\x96" + b"\xa1a" * 6),
    framed(b""),
    framed(b"x" * 1024) * 3,
]


@pytest.mark.parametrize("data", MALFORMED)
async def test_invalid_handshakes_are_disconnected(autojump_clock, monkeypatch, data):
    monkeypatch.setattr(pickle, "loads", lambda *_: pytest.fail("pickle.loads was called"))
    async with _two(autojump_clock) as (a, b, hosts):
        stream = await hosts.at("stranger").open_stream("b", 1)
        with trio.fail_after(10):
            try:
                await stream.send_all(data)
                while await stream.receive_some(1000):
                    pass
            except trio.BrokenResourceError:
                pass
        a.send("b", b"still here")
        await trio.sleep(1)
        assert b.received == [("a", b"still here")]


async def test_pending_handshakes_are_limited_and_time_out(b, hosts):
    streams = [await hosts.at("s").open_stream("b", 1) for _ in range(_HANDSHAKES_MAX + 1)]
    with trio.fail_after(1):
        assert await streams[0].receive_some(1) == b""
    assert len(b.peers._listener._handshakes) == _HANDSHAKES_MAX
    with trio.fail_after(6):
        for stream in streams:
            assert await stream.receive_some(1) == b""
    assert not b.peers._listener._handshakes


async def test_a_repeated_connection_problem_is_logged_once(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the minute pass
    caplog: pytest.LogCaptureFixture,
) -> None:
    hosts = MemoryHosts()
    a = Node(hosts, "a", "b")
    async with trio.open_nursery() as nursery:
        await nursery.start(a.run)
        await trio.sleep(60)
        nursery.cancel_scope.cancel()
    assert caplog.text.count("no connection to peer b") == 1
    assert "cannot be reached:" in caplog.text
