"""A misbehaving HTTP client affects only its own connection."""

import h2.connection
import h2.events
import pytest
import trio
import trio.testing

from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.http import exchange, probes
from tests.process.harness import http_get
from tests.support.http_transport import server_of

UPGRADE = b"GET /health HTTP/1.1\r\nHost: a\r\nUpgrade: h2c\r\nHTTP2-Settings: %s\r\n\r\n"
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
NO_SETTINGS = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
#: HEADERS for stream 1: a method that is not valid UTF-8, the path /, http, and authority "x".
STRANGE_METHOD = bytes((0, 0, 9, 1, 5, 0, 0, 0, 1)) + b"\x02\x02\xff\xfe\x84\x86\x41\x01x"
#: The same with only the method CONNECT and the authority.
TUNNEL = bytes((0, 0, 12, 1, 5, 0, 0, 0, 1)) + b"\x02\x07CONNECT\x41\x01x"


@pytest.mark.parametrize(
    "request_bytes",
    [
        pytest.param(PREFACE + NO_SETTINGS + STRANGE_METHOD, id="binary method"),
        pytest.param(PREFACE + NO_SETTINGS + TUNNEL, id="tunnel"),
        pytest.param(b"\0" * 100, id="no HTTP at all"),
    ],
)
async def test_a_malformed_request_closes_only_its_connection(
    request_bytes: bytes,
) -> None:
    async with trio.open_nursery() as nursery:
        address = await nursery.start(server_of(probes.NodeEndpoints()).listen, "127.0.0.1:0")
        host, port = address.split(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(request_bytes)
            with trio.fail_after(5):
                while await stream.receive_some():
                    pass
        assert await http_get(address, "/health") == (200, "OK")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("settings", [b"", b"A", b"AAAA"])
async def test_an_upgrade_to_http2_is_declined(settings):
    async with trio.open_nursery() as nursery:
        address = await nursery.start(server_of(probes.NodeEndpoints()).listen, "127.0.0.1:0")
        async with await trio.open_tcp_stream(
            "127.0.0.1", int(address.rpartition(":")[2])
        ) as stream:
            await stream.send_all(UPGRADE % settings)
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
        nursery.cancel_scope.cancel()


@pytest.mark.soak
async def test_a_long_http2_connection_gets_every_response():
    async with trio.open_nursery() as nursery:
        address = await nursery.start(server_of(probes.NodeEndpoints()).listen, "127.0.0.1:0")
        client = h2.connection.H2Connection()
        client.initiate_connection()
        headers = {":method": "GET", ":scheme": "http", ":authority": "a", ":path": "/health"}
        async with await trio.open_tcp_stream(
            "127.0.0.1", int(address.rpartition(":")[2])
        ) as stream:
            for _ in range(1010):
                number = client.get_next_available_stream_id()
                events = []
                client.send_headers(number, headers.items(), end_stream=True)
                while not any(isinstance(event, h2.events.StreamEnded) for event in events):
                    await stream.send_all(client.data_to_send())
                    events = client.receive_data(data := await stream.receive_some())
                    assert data
        nursery.cancel_scope.cancel()


async def test_a_websocket_handshake_is_refused():
    async with trio.open_nursery() as nursery:
        address = await nursery.start(server_of(probes.NodeEndpoints()).listen, "127.0.0.1:0")
        async with await trio.open_tcp_stream(
            "127.0.0.1", int(address.rpartition(":")[2])
        ) as stream:
            await stream.send_all(
                b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
                b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
            )
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 403")
        nursery.cancel_scope.cancel()


class LargePage(probes.Endpoints):
    """A page that does not fit into the socket buffers."""

    def __init__(self):
        self.sent = trio.Event()

    async def respond(self, _path, _credentials):
        return 200, probes.TEXT, bytes(32 * 1024 * 1024)

    async def _serve(self, *request):
        try:
            await super()._serve(*request)
        finally:
            self.sent.set()


@pytest.mark.long
@pytest.mark.parametrize("ended_by", ["shutdown", "timeout"])
async def test_a_client_that_stops_reading_is_not_waited_for(ended_by, monkeypatch):
    monkeypatch.setattr(exchange, "PIECE_S", 0.2 if ended_by == "timeout" else 600)
    page = LargePage()
    async with trio.open_nursery() as nursery:
        address = await nursery.start(server_of(page).listen, "127.0.0.1:0")
        async with await trio.open_tcp_stream(
            "127.0.0.1", int(address.rpartition(":")[2])
        ) as stream:
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            while (data := await stream.receive_some(1024)) and b"\0" not in data:
                pass
            if ended_by == "shutdown":
                nursery.cancel_scope.cancel()
            with trio.move_on_after(10, shield=True):
                await page.sent.wait()
            assert page.sent.is_set()
        nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_an_idle_connection_is_closed_after_the_configured_time():
    async with trio.open_nursery() as nursery:
        address = await nursery.start(
            server_of(probes.NodeEndpoints(), None, 200).listen, "127.0.0.1:0"
        )
        async with await trio.open_tcp_stream(
            "127.0.0.1", int(address.rpartition(":")[2])
        ) as stream:
            began_s = trio.current_time()
            await stream.send_all(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n")
            with trio.fail_after(4):
                assert b"".join([data async for data in stream]).startswith(b"HTTP/1.1 200")
            assert trio.current_time() - began_s >= 0.2
        nursery.cancel_scope.cancel()


def test_idle_connections_outlast_those_of_common_pools_and_load_balancers():
    assert Config().http_idle_timeout_ms > 90_000


@pytest.mark.parametrize("responses", [0, 1])
@pytest.mark.parametrize(
    "request_bytes",
    [
        b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /health HTTP/1.1\nHost: a\n\n",
        PREFACE + NO_SETTINGS,
    ],
)
async def test_a_connection_that_the_client_closed_is_released_at_once(request_bytes, responses):
    """Otherwise clients without a pool would use up the file descriptors."""
    async with trio.open_nursery() as nursery:
        address = await nursery.start(
            server_of(probes.NodeEndpoints(), None, 600_000).listen, "127.0.0.1:0"
        )
        async with await trio.open_tcp_stream(
            "127.0.0.1", int(address.rpartition(":")[2])
        ) as stream:
            await stream.send_all(request_bytes)
            for _ in range(responses):
                await stream.receive_some()
                await trio.testing.wait_all_tasks_blocked()
            await stream.send_eof()
            with trio.fail_after(10):
                while await stream.receive_some():
                    pass
        nursery.cancel_scope.cancel()
