"""The TLS streams on real sockets, against trio's own TLS client."""

import ssl
import sys
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest
import trio

from chronosdb.common.tls import client_context
from chronosdb.node.configuration.config import Config
from chronosdb.node.runtime.environment import Environment, TcpNetwork
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.tls.node_tls import NodeTls
from tests.node.runtime.support import packets_sent
from tests.support.http_transport import server_of


def node_tls(pki, **settings) -> NodeTls:
    return NodeTls(Environment(), Config(**pki.settings, **settings))


@asynccontextmanager
async def listening(pki):
    listeners = await TcpNetwork().listen("127.0.0.1", 0)
    async with node_tls(pki).wrap(listeners)[0] as listener:
        yield listener, split_address(listeners[0].address)


@asynccontextmanager
async def connected(pki, context: ssl.SSLContext):
    async with (
        listening(pki) as (listener, address),
        await trio.open_ssl_over_tcp_stream(*address, ssl_context=context) as client,
        await listener.accept() as server,
    ):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.do_handshake)
            nursery.start_soon(server.handshake)
        yield client, server


async def read(stream, size: int, step: int = 65_536) -> bytes:
    data = bytearray()
    with trio.fail_after(10):
        while len(data) < size:
            chunk = await stream.receive_some(step)
            assert 0 < len(chunk) <= step
            data += chunk
    return bytes(data)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("step", [100, 16_384, 1_000_000])
async def test_reads_of_any_size_return_all_data_and_the_end(pki, version, step: int) -> None:
    data = Random(1).randbytes(100_000)
    context = client_context(pki.ca)
    context.maximum_version = version
    async with connected(pki, context) as (client, server):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.send_all, data)
            assert await read(server, len(data), step) == data
        await client.aclose()
        assert await server.receive_some() == b""


@pytest.mark.parametrize("wants_more", [False, True])
async def test_a_receiver_gets_all_data_however_often_it_pauses(pki, wants_more: bool) -> None:
    data = Random(1).randbytes(1_000_000)
    received = bytearray()

    def receiver(chunk) -> bool:
        received.extend(chunk)
        return wants_more

    async with connected(pki, client_context(pki.ca)) as (client, server):

        async def send() -> None:
            await client.send_all(data)
            await client.transport_stream.send_eof()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            while await server.receive_while(receiver):
                assert not wants_more
        await trio.aclose_forcefully(client)
    assert received == data


@pytest.mark.long
async def test_data_that_send_now_could_not_finish_is_sent_once(pki) -> None:
    data = Random(1).randbytes(8_000_000)
    async with connected(pki, client_context(pki.ca)) as (client, server):
        sent = server.send_now(data)
        assert sent < len(data)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.send_all, data[sent:] + b"next")
            assert (await read(client, len(data) + 4)).removeprefix(data) == b"next"
        await server.aclose()
        assert await client.receive_some() == b""


async def test_a_corrupt_record_breaks_the_stream(pki) -> None:
    async with connected(pki, client_context(pki.ca)) as (client, server):
        await client.transport_stream.send_all(b"\x17\x03\x03\x00\x20" + bytes(32))
        with pytest.raises(trio.BrokenResourceError, match=r"bad record mac|record layer failure"):
            await server.receive_some()


@pytest.mark.parametrize("user", ["billing_2", "ann@example.com", None])
async def test_a_client_certificate_names_its_user(pki, user: str | None) -> None:
    async with connected(pki, pki.client(user) if user else client_context(pki.ca)) as (_, server):
        assert server.certificate_name() == user
        assert server.remote_host() == "127.0.0.1"


@pytest.mark.parametrize("workers", [False, True])
async def test_an_untrusted_peer_is_not_retried_in_plaintext(pki, other_pki, workers) -> None:
    async def serve(stream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.receive_some()

    network = node_tls(pki, tls_allow_plaintext=True).network(workers=workers)
    async with listening(other_pki) as (listener, address), trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        with pytest.raises(OSError, match="cannot verify the TLS certificate"):
            await network.open_stream(*address)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("first", ["worker", "supervisor"])
async def test_workers_stay_reachable_whichever_process_reloads_first(pki, nursery, first) -> None:
    async def serve(stream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.send_all(b"hello")

    processes = {"worker": node_tls(pki), "supervisor": node_tls(pki)}
    listeners = await TcpNetwork().listen("127.0.0.1", 0)
    nursery.start_soon(trio.serve_listeners, serve, processes["worker"].wrap(listeners))
    pki.renew()
    await processes[first].files.reload()
    network = processes["supervisor"].network(workers=True)
    async with await network.open_stream(*split_address(listeners[0].address)) as stream:
        assert await read(stream, 5) == b"hello"


async def test_a_peer_without_tls_is_refused(pki, nursery) -> None:
    [listener] = await TcpNetwork().listen("127.0.0.1", 0)
    nursery.start_soon(trio.serve_listeners, trio.aclose_forcefully, [listener])
    with pytest.raises(OSError, match="check that it has tls_cert"):
        await node_tls(pki).network(workers=False).open_stream(*split_address(listener.address))


async def test_an_http_request_has_its_own_connections_certificate(pki, nursery) -> None:
    seen = []

    async def app(exchange) -> None:
        seen.append((exchange.remote.scheme, exchange.remote.certificate_name))
        await exchange.respond(204, {})

    acceptor = node_tls(pki, tls_allow_plaintext=True).acceptor
    address = await nursery.start(server_of(app, acceptor).listen, "127.0.0.1:0")
    for context in (pki.client("ann"), client_context(pki.ca), None):
        async with await trio.open_tcp_stream(*split_address(address)) as tcp:
            stream = trio.SSLStream(tcp, context, server_hostname="127.0.0.1") if context else tcp
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n")
            assert (await read(stream, 12)).startswith(b"HTTP/1.1 204")
            assert len(acceptor.plaintext) == (context is None)
    assert seen == [("https", "ann"), ("https", None), ("http", None)]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems join writes")
@pytest.mark.parametrize(("limit", "packets"), [("limit_bursts", 4), ("limit_packets", 50)])
async def test_a_limit_on_a_dialled_stream_reaches_its_socket(pki, limit, packets) -> None:
    async with listening(pki) as (listener, address), trio.open_nursery() as nursery:

        async def receive() -> None:
            async with await listener.accept() as server:
                await read(server, 60_000)
                await server.send_all(b"!")

        nursery.start_soon(receive)
        async with await node_tls(pki).network(workers=False).open_stream(*address) as client:
            before = packets_sent(client._transport)
            getattr(client, limit)()
            await client.send_all(bytes(60_000))
            await read(client, 1)
            assert packets_sent(client._transport) - before >= packets
