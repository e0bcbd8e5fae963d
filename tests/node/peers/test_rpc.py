"""Peer RPC: responses, connection loss and limits."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import msgpack
import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.broker.readiness import LeaderReadiness
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.discovery import PeerDiscovery
from chronosdb.node.peers.membership import PeerInfo
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.testing.random_source import Random
from tests.node.peers.support import Node
from tests.support.memory_network import MemoryHosts
from tests.support.waiting import until


async def _echo(peer: str, body: bytes) -> bytes:
    await trio.lowlevel.checkpoint()
    return peer.encode() + body


async def _never(_peer: str, _body: bytes) -> bytes:
    await trio.sleep_forever()


@asynccontextmanager
async def _two(_clock: MockClock) -> AsyncIterator[tuple[RpcEndpoint, RpcEndpoint, MemoryHosts]]:
    hosts = MemoryHosts()
    async with trio.open_nursery() as nursery:
        calls = []
        for name, other in (("a", "b"), ("b", "a")):
            node = Node(hosts, name, other)
            calls.append(RpcEndpoint(node.peers, Random(name)))
            calls[-1].serve("echo", _echo)
            calls[-1].serve("never", _never)
            await nursery.start(calls[-1].run)
            await nursery.start(node.run)
        await trio.sleep(1)
        yield calls[0], calls[1], hosts
        nursery.cancel_scope.cancel()


async def test_concurrent_requests_get_their_responses(autojump_clock):
    async with _two(autojump_clock) as (a, b, _):
        assert await a.request("b", "echo", b"!") == b"a!"
        responses = []

        async def call(n: int) -> None:
            responses.append(await b.request("a", "echo", b"%d" % n))

        async with trio.open_nursery() as nursery:
            for n in range(100):
                nursery.start_soon(call, n)
        assert sorted(responses) == sorted(b"b%d" % n for n in range(100))


@pytest.mark.parametrize(("peer", "method"), [("nobody", "echo"), ("b", "no such method")])
@pytest.mark.parametrize("bundled", [False, True])
async def test_an_unknown_peer_or_method_fails_immediately(autojump_clock, peer, method, bundled):
    async with _two(autojump_clock) as (a, _, _):
        with trio.fail_after(1), pytest.raises(RpcFailed):
            await (
                a.request_bundled(peer, method, b"", 9) if bundled else a.request(peer, method, b"")
            )


@pytest.mark.parametrize(("count", "size", "frames"), [(9, 9, 1), (99, 9, 2), (3, 99_999, 4)])
async def test_small_requests_of_a_turn_share_frames_and_wait_for_no_other(
    autojump_clock, count, size, frames
):
    async with _two(autojump_clock) as (a, _, _), trio.open_nursery() as nursery:
        turn = []
        sent = []
        responses = {}
        send = a._peers.send
        a._peers.send = lambda *frame: sent.append(frame) or send(*frame)
        a._soon = turn.append

        async def call(method, n):
            responses[n] = await a.request_bundled("b", method, bytes([n]) * size, 9)

        nursery.start_soon(call, "never", count)
        for n in range(count):
            nursery.start_soon(call, "echo", n)
        await trio.sleep(0.01)
        for work in turn:
            work()
        await until(lambda: len(responses) == count)
        assert responses == {n: b"a" + bytes([n]) * size for n in range(count)}
        assert len(sent) == frames

        await trio.sleep(9)
        assert responses[count] is None


async def test_losing_a_peer_fails_pending_requests(autojump_clock):
    async with _two(autojump_clock) as (a, _, hosts), trio.open_nursery() as nursery:

        async def call() -> None:
            with pytest.raises(RpcFailed):
                await a.request("b", "never", b"")

        nursery.start_soon(call)
        await trio.sleep(0.1)
        hosts.isolate("a", ["b"])
        await until(lambda: not a._waiting, 5)


async def test_losing_the_inbound_connection_fails_pending_requests(autojump_clock):
    async with _two(autojump_clock) as (a, _, _), trio.open_nursery() as nursery:

        async def call() -> None:
            with pytest.raises(RpcFailed):
                await a.request("b", "never", b"")

        nursery.start_soon(call)
        await trio.sleep(0.1)
        a._peers._listener.drop("b")
        await until(lambda: not a._waiting, 2, every_s=0.01)
        assert a._peers.is_up("b")
        assert await a.request("b", "echo", b"!") == b"a!"


async def test_a_request_fails_if_its_response_is_dropped_while_the_peer_connects(autojump_clock):
    async with _two(autojump_clock) as (a, b, _):
        link, _ = b._peers._links["a"]
        open_bulk = link._open_bulk
        is_half_open = trio.Event()

        async def open_bulk_late(*arguments):
            is_half_open.set()
            await trio.sleep(0.1)
            return await open_bulk(*arguments)

        link._open_bulk = open_bulk_late
        a._peers._listener.drop("b")
        await is_half_open.wait()
        await trio.sleep(0.01)
        with trio.fail_after(0.2), pytest.raises(RpcFailed):
            await a.request("b", "echo", b"")


async def test_concurrent_requests_per_peer_are_limited(autojump_clock):
    async with _two(autojump_clock) as (a, b, _), trio.open_nursery() as nursery:
        for _ in range(512):
            nursery.start_soon(a.request, "b", "never", b"")
        await trio.sleep(0.5)
        with pytest.raises(RpcFailed):
            await a.request("b", "echo", b"")
        assert b._in_flight == {"a": 512}
        nursery.cancel_scope.cancel()


def _nested(*first: object) -> bytes:
    """Encode an array of `first` followed by deeply nested arrays."""
    depth = 500_000  # Python 3.14 recurses until the C stack is nearly full.
    return (
        bytes([0x91 + len(first)]) + b"".join(map(msgpack.packb, first)) + depth * b"\x91" + b"\0"
    )


async def test_deep_nesting_does_not_crash_discovery_or_readiness(autojump_clock):

    async def nested(_peer: str, _body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        return b"\x81\xa1x\x82\xa7address\xa0\xa3new" + _nested()

    known = {"b": PeerInfo("b:1")}
    discovered: list[object] = []
    async with _two(autojump_clock) as (a, b, _), trio.open_nursery() as nursery:
        b.serve("roster", nested)
        nursery.start_soon(PeerDiscovery(a, lambda: known, discovered.append).run, lambda: True)
        LeaderReadiness("a", cast("Metadata", None), a, lambda _topic, _partition: True)
        await trio.sleep(3)
        assert await b.request("a", "serving", _nested(1, [0])) == b"\xc2"
        assert discovered == []
        nursery.cancel_scope.cancel()
