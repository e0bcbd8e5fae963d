"""Malformed input on a real peer port: memory stays bounded and valid peers can connect."""

import os
import pickle
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgpack
import pysyncobj.pickle
import pytest
import trio

from chronosdb.node.metadata.raft_channel import RaftChannel
from chronosdb.node.peers import listener
from chronosdb.node.peers.frames import FRAME_BYTES_MAX, Channel, FrameReader, Sealer, framed
from chronosdb.node.peers.handshake import LocalNode, OutboundHandshake
from chronosdb.node.peers.membership import PeerInfo
from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.peers.streams import read_frame
from chronosdb.node.runtime.environment import TcpNetwork
from chronosdb.testing.random_source import Random

SECRET = b"the secret of the tests"
#: The memory limit for all unauthenticated connections together.
MEMORY_MAX = 4 * 1024 * 1024


class Bomb:
    """Creates a directory if it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return os.mkdir, (str(self.path),)


class Port:
    """A node that listens for the peer "a", and nothing else."""

    def __init__(self) -> None:
        self.me = LocalNode("c1", "b", "birth b", SECRET)
        self.peers = Peers(self.me, TcpNetwork(), Random(1))
        self.peers.set_peers({"a": PeerInfo("")})
        RaftChannel(self.peers, lambda *_: None, lambda: True)
        self.calls = RpcEndpoint(self.peers, Random(2))
        self.received = trio.Event()
        self.peers.handle(100, lambda *_: self.received.set())
        self.number = 0
        #: Closed with the port.
        self.dialled: list[trio.SocketStream] = []

    async def dial(self) -> trio.SocketStream:
        self.dialled.append(await trio.open_tcp_stream("127.0.0.1", self.number))
        return self.dialled[-1]

    async def authenticated(self) -> tuple[trio.SocketStream, Sealer]:
        """Connect and authenticate as peer "a"."""
        stream = await self.dial()
        reader = FrameReader()
        handshake = OutboundHandshake(
            LocalNode("c1", "a", "birth a", SECRET), "b", _AcceptAll(), bytes(32)
        )
        await stream.send_all(framed(handshake.hello))
        await stream.send_all(framed(handshake.prove(await read_frame(stream, reader))))
        return stream, Sealer(handshake.conclude(await read_frame(stream, reader)).dialler)

    async def still_works(self) -> None:
        """Check that a valid peer can connect and deliver a frame before any handshake expires."""
        with trio.fail_after(3):
            stream, sealer = await self.authenticated()
            await stream.send_all(sealer.seal(100, b""))
            await self.received.wait()


class _AcceptAll:
    def check_peer(self, _node: str, _directory_id: str, _level: int) -> None:
        return None


@asynccontextmanager
async def _port() -> AsyncIterator[Port]:
    async with trio.open_nursery() as nursery:
        port = Port()
        listeners = await TcpNetwork().listen("127.0.0.1", 0)
        port.number = int(listeners[0].address.rpartition(":")[2])
        await nursery.start(port.calls.run)
        await nursery.start(port.peers.run, listeners)
        yield port
        for stream in port.dialled:
            await trio.aclose_forcefully(stream)
        nursery.cancel_scope.cancel()


async def _closed(stream: trio.SocketStream) -> None:
    """Wait until the other side has ended this connection."""
    with trio.fail_after(2), suppress(trio.BrokenResourceError):
        while await stream.receive_some(4096):
            pass


def _hello(*more: object) -> bytes:
    fields = ["hello", "chronosdb-peer/1", "c1", "a", "b", "", bytes(32), *more]
    head: bytes = msgpack.packb(fields)
    return head


def _nested(depth: int) -> bytes:
    """Return a Hello with an extra field of deeply nested lists.

    The innermost list is truncated, because from Python 3.12 on no Hello is large enough to exceed
    the recursion limit.
    """
    plain = _hello(None)
    return plain[:-1] + b"\x91" * (depth + 1)


@pytest.mark.parametrize(
    "data",
    [
        b"\xff\xff\xff\xff",
        (FRAME_BYTES_MAX).to_bytes(4, "big"),
        (1025).to_bytes(4, "big") + bytes(1025),
        framed(b""),
        framed(b"\xc6\x7f\xff\xff\xff"),
        framed(_nested(1024 - len(_hello(None)))),
        framed(_hello()) + framed(msgpack.packb(["proof", bytes(32)])),
        framed(_hello()) + b"\xff\xff\xff\xff",
        framed(_hello()) * 3,
    ],
    ids=["4 GiB", "8 MiB", "1,025 bytes", "nothing", "a length inside", "depth", "no proof",
         "4 GiB after the hello", "three hellos"],
)  # fmt: skip
async def test_a_malformed_handshake_closes_the_connection(data):
    async with _port() as port:
        client = await port.dial()
        await client.send_all(data)
        await _closed(client)
        await port.still_works()


@pytest.mark.parametrize("authenticated", [False, True])
async def test_nothing_is_ever_unpickled(monkeypatch, tmp_path, authenticated):
    bomb = pickle.dumps(Bomb(tmp_path / "marker"), protocol=2)
    for module in (pickle, pysyncobj.pickle):
        monkeypatch.setattr(module, "loads", lambda *_: pytest.fail("pickle.loads was called"))
    async with _port() as port:
        for channel in Channel if authenticated else (0,):
            stream, sealer = (
                await port.authenticated() if authenticated else (await port.dial(), None)
            )
            await stream.send_all(sealer.seal(channel, bomb) if sealer else framed(bomb))
            await stream.send_all(bomb)
            await _closed(stream)
        await port.still_works()
    assert not (tmp_path / "marker").exists()


@pytest.mark.parametrize(
    ("channel", "body"),
    [
        (Channel.RAFT, b"\x81\xa4type" * 5000),
        (Channel.RAFT, b"\xdf\xff\xff\xff\xff"),
        (Channel.CALLS, b"\x94\0\1\xa4echo" + b"\x91" * 5000),
        (Channel.CALLS, b"\xdd\xff\xff\xff\xff"),
        (77, b""),
    ],
)
async def test_a_malformed_body_closes_only_its_connection(channel, body):
    async with _port() as port:
        stream, sealer = await port.authenticated()
        await stream.send_all(sealer.seal(channel, body))
        await _closed(stream)
        await port.still_works()


@pytest.mark.long
async def test_trickling_bytes_does_not_extend_the_handshake_deadline(monkeypatch):
    monkeypatch.setattr(listener, "_HANDSHAKE_S", 0.2)
    async with _port() as port:
        client = await port.dial()
        with trio.fail_after(2), suppress(trio.BrokenResourceError):
            for byte in framed(_hello()):
                await client.send_all(bytes([byte]))
                await trio.sleep(0.05)
        await _closed(client)
        monkeypatch.undo()
        await port.still_works()


@pytest.mark.long
async def test_half_open_connections_do_not_block_peers():
    async with _port() as port:
        await port.still_works()
        tracemalloc.start()
        for _ in range(200):
            client = await port.dial()
            await client.send_all((1024).to_bytes(4, "big") + bytes(1000))
        await trio.testing.wait_all_tasks_blocked(0.05)
        port.received = trio.Event()
        await port.still_works()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < MEMORY_MAX
        assert len(port.peers._listener._handshakes) <= listener._HANDSHAKES_MAX


async def test_an_announced_frame_length_allocates_no_memory():
    async with _port() as port:
        stream, _ = await port.authenticated()
        tracemalloc.start()
        await stream.send_all(FRAME_BYTES_MAX.to_bytes(4, "big") + bytes(100))
        await trio.testing.wait_all_tasks_blocked(0.05)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < 1024 * 1024
        await port.still_works()
