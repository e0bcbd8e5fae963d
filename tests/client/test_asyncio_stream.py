"""Ordering and backpressure of the asyncio stream."""

import errno
import socket
from asyncio.trsock import TransportSocket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import anyio
import pytest
from anyio.abc import ByteStream, SocketAttribute, SocketStream

from chronosdb.client.runtime.asyncio_stream import AsyncioStream
from chronosdb.client.runtime.seams import open_tcp

#: Larger than the kernel and stream buffers combined.
LARGE = bytes(range(256)) * 256 * 1024


def over_tcp(test: Callable[[], Awaitable[None]]) -> Callable[[str], None]:
    """Run `test` on both backends. anyio's stream on trio is the reference behaviour."""

    async def limited() -> None:
        with anyio.fail_after(30):
            await test()

    @pytest.mark.parametrize("backend", ["trio", "asyncio"])
    def run(backend: str) -> None:
        anyio.run(limited, backend=backend)

    return run


@asynccontextmanager
async def pair() -> AsyncIterator[tuple[ByteStream, SocketStream]]:
    """Yield the client and server ends of a TCP connection."""
    accepted: list[SocketStream] = []
    arrived = anyio.Event()
    over = anyio.Event()

    async def accept(stream: SocketStream) -> None:
        async with stream:
            accepted.append(stream)
            arrived.set()
            await over.wait()

    async with (
        await anyio.create_tcp_listener(local_host="127.0.0.1") as listener,
        anyio.create_task_group() as tasks,
    ):
        tasks.start_soon(listener.serve, accept)
        async with await open_tcp("127.0.0.1", listener.extra(SocketAttribute.local_port)) as ours:
            await arrived.wait()
            yield ours, accepted[0]
        over.set()
        tasks.cancel_scope.cancel()


def test_asyncio_uses_the_custom_stream() -> None:
    async def check() -> None:
        async with pair() as (ours, _):
            assert isinstance(ours, AsyncioStream)

    anyio.run(check, backend="asyncio")


def test_socket_is_closed_when_file_descriptors_run_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Connecting briefly needs two descriptors. The first must not leak."""

    def none_left(_: TransportSocket) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    async def check() -> None:
        over = anyio.Event()

        async def accept(stream: SocketStream) -> None:
            async with stream:
                with pytest.raises(anyio.EndOfStream):
                    await stream.receive()
            over.set()

        async with (
            await anyio.create_tcp_listener(local_host="127.0.0.1") as listener,
            anyio.create_task_group() as tasks,
        ):
            tasks.start_soon(listener.serve, accept)
            with pytest.raises(OSError, match="Too many"):
                await open_tcp("127.0.0.1", listener.extra(SocketAttribute.local_port))
            with anyio.fail_after(5):
                await over.wait()
            tasks.cancel_scope.cancel()

    monkeypatch.setattr(TransportSocket, "dup", none_left)
    anyio.run(check, backend="asyncio")


@pytest.mark.long
@over_tcp
async def test_a_peer_that_does_not_read_makes_the_sender_wait() -> None:
    async with pair() as (ours, theirs), anyio.create_task_group() as tasks:
        sent = anyio.Event()

        async def send() -> None:
            await ours.send(LARGE)
            sent.set()

        with anyio.move_on_after(0):  # On asyncio, anyio reads ahead until a `receive` has waited.
            await theirs.receive()
        tasks.start_soon(send)
        await anyio.sleep(0.05)
        assert not sent.is_set()
        assert await received(theirs, len(LARGE)) == LARGE
        await sent.wait()


@pytest.mark.long
@over_tcp
async def test_unread_data_blocks_the_peer() -> None:
    async with pair() as (ours, theirs), anyio.create_task_group() as tasks:
        sent = anyio.Event()

        async def send() -> None:
            await theirs.send(LARGE)
            sent.set()

        tasks.start_soon(send)
        await anyio.sleep(0.05)
        assert not sent.is_set()
        assert await received(ours, len(LARGE)) == LARGE
        await sent.wait()


@over_tcp
async def test_receive_respects_max_bytes() -> None:
    async with pair() as (ours, theirs):
        await theirs.send(b"abc")
        assert [await ours.receive(2), await ours.receive(2)] == [b"ab", b"c"]


@over_tcp
async def test_data_before_eof_is_readable() -> None:
    async with pair() as (ours, theirs):
        await theirs.send(b"last words")
        await theirs.aclose()
        await anyio.sleep(0.01)
        assert await ours.receive() == b"last words"
        with pytest.raises(anyio.EndOfStream):
            await ours.receive()


@over_tcp
async def test_closing_wakes_the_reader() -> None:
    async with pair() as (ours, _), anyio.create_task_group() as tasks:

        async def read() -> None:
            with pytest.raises(anyio.ClosedResourceError):
                await ours.receive()

        tasks.start_soon(read)
        await anyio.sleep(0.01)
        await ours.aclose()


async def received(stream: ByteStream, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        data += await stream.receive(100_000)
    return bytes(data)
