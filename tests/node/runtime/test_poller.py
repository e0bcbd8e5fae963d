"""Receiving through the shared poller, on real sockets."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.runtime.network.streams import TcpStream
from tests.node.runtime.support import connection


class Collector:
    def __init__(self, *, wants_more: bool) -> None:
        self.data = b""
        self._wants_more = wants_more

    def __call__(self, data) -> bool:
        self.data += data
        return self._wants_more


async def test_all_data_arrives_before_the_end() -> None:
    data = bytes(range(251)) * 10_000
    received = Collector(wants_more=True)
    async with connection() as (served, client), trio.open_nursery() as nursery:

        async def send() -> None:
            await client.send_all(data)
            await client.send_eof()

        nursery.start_soon(send)
        assert not await served.receive_while(received)
    assert received.data == data


@pytest.mark.parametrize("cancelled", [False, True])
async def test_data_waits_without_a_busy_loop_while_nobody_receives(cancelled: bool) -> None:
    received = Collector(wants_more=cancelled)
    async with connection() as (served, client):
        await client.send_all(b"one")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(served.receive_while, received)
            while not received.data:
                await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        await client.send_all(b"two")
        await wait_all_tasks_blocked(0.01)
        assert await served.receive_while(later := Collector(wants_more=False))
        assert received.data == b"one"
        assert later.data == b"two"


async def test_a_receivers_error_affects_only_its_own_task() -> None:
    for _ in range(2):  # The second connection also reuses the descriptor.
        async with connection() as (served, client):
            await client.send_all(b"x")
            with pytest.raises(IndexError):
                await served.receive_while(lambda data: bool(data[1]))


async def test_closing_ends_a_waiting_receive_and_later_ones() -> None:
    async with connection() as (served, _), trio.open_nursery() as nursery:
        nursery.start_soon(served.aclose)
        for _attempt in range(2):
            with pytest.raises(trio.ClosedResourceError):
                await served.receive_while(bool)


async def test_every_wait_on_a_closed_connection_says_that_it_is_closed():
    ours, theirs = trio.socket.socketpair()
    with theirs:
        await (stream := TcpStream(trio.SocketStream(ours))).aclose()
        for wait in 2 * [stream.receive_some, stream.wait_send_all_might_not_block]:
            with pytest.raises(trio.ClosedResourceError):
                await wait()
