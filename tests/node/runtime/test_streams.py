"""Real sockets as the node uses them: what goes at once, and how each side hears of the end."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from chronosdb.node.runtime.environment import TcpNetwork, bound_address
from chronosdb.node.runtime.streams import Stream

#: More than the buffers of a connection take.
_MUCH = b"0123456789abcdef" * 1024 * 1024


@asynccontextmanager
async def connection() -> AsyncIterator[tuple[Stream, trio.abc.HalfCloseableStream]]:
    """What the node has, and what its client has."""
    network = TcpNetwork()
    [listener] = await network.listen("127.0.0.1", 0)
    host, _, port = bound_address(listener, "").rpartition(":")
    with trio.fail_after(10):
        async with (
            listener,
            await network.open_stream(host, int(port)) as client,
            await listener.accept() as served,
        ):
            yield served, client


async def _read(stream: trio.abc.ReceiveStream, nbytes: int) -> bytes:
    data = b""
    while len(data) < nbytes:
        data += await stream.receive_some()
    return data


@pytest.mark.parametrize(
    ("host", "port"), [("n4..lan", 9001), ("n" * 64, 9001), ("\u2028", 9001), ("127.0.0.1", 10**20)]
)
async def test_an_address_that_cannot_be_dialled_is_one_where_nobody_answers(
    host: str, port: int
) -> None:
    """Whoever dials has it from the metadata, and bears no other error than those of the network."""
    # Python 3.14 passes a huge port on to getaddrinfo, which refuses it.
    with pytest.raises(OSError, match=r"cannot be dialled|Servname not supported"):
        await TcpNetwork().open_stream(host, port)


async def test_a_short_message_goes_at_once() -> None:
    async with connection() as (served, client):
        assert served.send_now(b"hello") == 5
        assert await client.receive_some() == b"hello"


async def test_of_much_goes_what_finds_room_and_the_rest_when_it_does() -> None:
    """Nothing is lost or doubled between the two ways to send."""
    async with connection() as (served, client), trio.open_nursery() as nursery:
        sent = served.send_now(_MUCH)
        assert 0 < sent < len(_MUCH)
        nursery.start_soon(served.send_all, _MUCH[sent:])
        assert await _read(client, len(_MUCH)) == _MUCH


async def test_a_client_that_ends_is_heard_out() -> None:
    async with connection() as (served, client):
        await client.send_all(b"bye")
        await client.send_eof()
        assert await served.receive_some(2) == b"by"
        assert await served.receive_some() == b"e"
        assert await served.receive_some() == b""
        await served.send_eof()
        assert await client.receive_some() == b""


async def test_a_broken_connection_is_an_error_to_who_can_wait() -> None:
    """Whoever sends at once hears nothing: it answers for somebody else."""
    async with connection() as (served, client):
        await client.aclose()
        with pytest.raises(trio.BrokenResourceError):
            await served.send_all(_MUCH)
        assert served.send_now(b"x") == 0


async def test_who_waits_hears_that_the_stream_is_closed_here() -> None:
    async with connection() as (served, _):
        async with trio.open_nursery() as nursery:

            async def read() -> None:
                with pytest.raises(trio.ClosedResourceError):
                    await served.receive_some()

            nursery.start_soon(read)
            await trio.testing.wait_all_tasks_blocked()
            await served.aclose()
        for use in (served.receive_some, served.wait_send_all_might_not_block, served.send_eof):
            with pytest.raises(trio.ClosedResourceError):
                await use()
        assert served.send_now(b"x") == 0
