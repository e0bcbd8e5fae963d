"""TCP streams: non-blocking sends, end of stream and errors."""

import os
import socket
import sys
import threading
from contextlib import closing

import pytest
import trio
import trio.testing

from chronosdb.node.runtime.environment import TcpNetwork
from chronosdb.node.runtime.network.socket_passing import ConnectionReceiver, ConnectionSender
from chronosdb.node.runtime.network.streams import TcpListener
from tests.node.runtime.support import connection, packets_sent

#: Larger than the socket buffers.
_LARGE = b"0123456789abcdef" * 1024 * 1024


async def _read(stream: trio.abc.ReceiveStream, nbytes: int) -> bytes:
    data = b""
    while len(data) < nbytes:
        data += await stream.receive_some()
    return data


@pytest.mark.parametrize(
    ("host", "port"), [("n4..lan", 9001), ("n" * 64, 9001), ("\u2028", 9001), ("127.0.0.1", 10**20)]
)
async def test_a_malformed_address_raises_os_error(host: str, port: int) -> None:
    """Addresses come from the metadata, and callers handle only network errors."""
    # Python 3.14 passes a huge port on to getaddrinfo, which refuses it.
    with pytest.raises(OSError, match=r"cannot connect to host|Servname not supported"):
        await TcpNetwork().open_stream(host, port)


async def test_send_now_sends_a_short_message_whole() -> None:
    async with connection() as (served, client):
        assert served.send_now(b"hello") == 5
        assert await client.receive_some() == b"hello"


@pytest.mark.long
async def test_send_all_completes_a_partial_send_now() -> None:
    async with connection() as (served, client), trio.open_nursery() as nursery:
        sent = served.send_now(_LARGE)
        assert 0 < sent < len(_LARGE)
        nursery.start_soon(served.send_all, _LARGE[sent:])
        assert await _read(client, len(_LARGE)) == _LARGE


@pytest.mark.parametrize("limit", ["limit_bursts", "limit_packets"])
async def test_a_limited_stream_carries_the_same_bytes(limit: str) -> None:
    data = _LARGE[:1_000_001]
    async with connection() as (served, client), trio.open_nursery() as nursery:
        getattr(served, limit)()
        nursery.start_soon(served.send_all, data[served.send_now(data) :])
        assert await _read(client, len(data)) == data


@pytest.mark.skipif(sys.platform != "linux", reason="other systems join writes")
async def test_limited_packets_are_not_joined() -> None:
    async with connection() as (served, client):
        served.limit_packets()
        await served.send_all(bytes(60_000))
        await _read(client, 60_000)
        assert packets_sent(served) >= 50


async def test_data_sent_before_eof_is_received() -> None:
    async with connection() as (served, client):
        await client.send_all(b"bye")
        await client.send_eof()
        assert await served.receive_some(2) == b"by"
        assert await served.receive_some() == b"e"
        assert await served.receive_some() == b""
        await served.send_eof()
        assert await client.receive_some() == b""


async def test_a_broken_connection_fails_send_all_but_not_send_now() -> None:
    async with connection() as (served, client):
        await client.aclose()
        with pytest.raises(trio.BrokenResourceError):
            await served.send_all(_LARGE)
        assert served.send_now(b"x") == 0


async def test_closing_the_stream_wakes_a_waiting_reader() -> None:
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


async def test_stalled_lookups_leave_trios_threads_free(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections to peers need those threads to resolve their own hosts."""
    started = threading.Semaphore(0)
    answer = threading.Event()

    def stalled(*_: object, **__: object) -> list[tuple[object, ...]]:
        started.release()
        answer.wait()
        return [(("192.0.2.1", 0),)]

    monkeypatch.setattr(socket, "getaddrinfo", stalled)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(TcpNetwork().resolve, "app.example")
        await trio.to_thread.run_sync(started.acquire)
        borrowed = trio.to_thread.current_default_thread_limiter().borrowed_tokens
        answer.set()
    assert borrowed == 0


async def test_a_closed_port_is_told_from_other_failures() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            await TcpNetwork().open_stream(*unused.getsockname())


async def test_a_closing_listener_hands_over_the_connections_that_wait() -> None:
    [listening] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with await trio.testing.open_stream_to_socket_listener(listening) as client:
        await trio.lowlevel.wait_readable(listening.socket)
        [stream] = TcpListener(listening).close_after_waiting()
        async with stream:
            await client.send_all(b"x")
            assert await stream.receive_some() == b"x"


@pytest.mark.skipif(sys.platform == "darwin", reason="connections are not passed there")
async def test_a_closing_receiver_hands_over_the_passed_connections_and_takes_no_more() -> None:
    with closing(ConnectionSender()) as sender:
        receiver = ConnectionReceiver(os.dup(sender.far_end.fileno()))
        async with connection() as (near, far):
            assert sender.send(near)
            [stream] = receiver.close_after_waiting()
            async with stream:
                assert not sender.send(near)
                await far.send_all(b"x")
                assert await stream.receive_some() == b"x"


@pytest.mark.skipif(sys.platform == "darwin", reason="connections are not passed there")
@pytest.mark.usefixtures("autojump_clock")
async def test_a_receiver_whose_sender_has_ended_waits_without_failing() -> None:
    with closing(ConnectionSender()) as sender:
        receiver = ConnectionReceiver(os.dup(sender.far_end.fileno()))
    async with receiver:
        with pytest.raises(trio.TooSlowError), trio.fail_after(60):
            await receiver.accept()
