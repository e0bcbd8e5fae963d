"""Clients that send or read slowly: what they get, and what they can hold against others."""

import json
import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from types import SimpleNamespace

import h2.connection
import h2.events
import h2.settings
import pytest
import trio

from chronosdb.node.frontends.http import requests
from chronosdb.node.processes.proxy import WorkerProxy
from chronosdb.node.runtime.life_cycle import LifeCycle
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.testing.network import MemoryStream
from tests.process.http_protocol import cases
from tests.process.http_protocol.conversation import Conversation
from tests.support.http_api import standalone_api
from tests.support.http_transport import connected, server_of

pytestmark = pytest.mark.usefixtures("autojump_clock")

KIB = 1024
MIB = 1024 * KIB
#: A method in lowercase selects Hypercorn.
WAYS = pytest.mark.parametrize("way", ["usual", "loose", "relayed"])
EXPECT = b"Expect: 100-continue"


@asynccontextmanager
async def reached(server, way):
    """Yield a connection to a server. A relayed one leads through the supervisor's proxy."""
    async with trio.open_nursery() as nursery:

        async def link(task_status):
            async with connected(server) as stream:
                task_status.started(stream)
                await trio.sleep_forever()

        network = SimpleNamespace(open_stream=lambda *_: nursery.start(link))
        worker = SimpleNamespace(name="w", serving=SimpleNamespace(http="localhost:1"))
        first = (
            server_of(WorkerProxy([worker], network, b"", LifeCycle()))
            if way == "relayed"
            else server
        )
        async with connected(first) as stream:
            yield stream
        nursery.cancel_scope.cancel()


def get(way):
    return cases.head(cases.HOST, method=b"get" if way == "loose" else b"GET")


def upload_head(way, size, *headers):
    method = b"post" if way == "loose" else b"POST"
    return cases.post(b"Content-Length: %d" % size, *headers, body=b"", method=method)


def page_server(size, output=None):
    async def page(exchange):
        with await output.turn() if output else nullcontext():
            pass
        await exchange.respond(200, {}, b"\xff" * size)

    return server_of(page, output=output)


async def refuse(exchange):
    await exchange.respond(415, {})


async def read(stream, size, bytes_per_s):
    """Return how much of a page arrives, if it is read once a second."""
    got = 0
    while got < size:
        goal = min(size, got + bytes_per_s)
        while got < goal:
            if not (data := await stream.receive_some(goal - got)):
                return got
            got += data.count(b"\xff")
        await trio.sleep(1)
    return got


async def send(stream, data, bytes_per_s):
    for start in range(0, len(data), bytes_per_s):
        await stream.send_all(data[start : start + bytes_per_s])
        await trio.sleep(1)


@WAYS
async def test_a_steady_reader_gets_a_response_that_takes_minutes(way):
    async with reached(page_server(2 * MIB), way) as stream:
        await stream.send_all(get(way))
        assert await read(stream, 2 * MIB, 10 * KIB) == 2 * MIB


@WAYS
async def test_a_reader_that_trickles_is_disconnected(way):
    budget = Budget()
    async with reached(page_server(MIB, budget), way) as stream:
        await stream.send_all(get(way))
        with trio.move_on_after(62):
            await read(stream, MIB, 100)
        assert budget.used == 0
        assert await read(stream, MIB, MIB) < MIB


async def slow_reads_before_a_page(nursery, *sizes):
    """Return how long a page waits behind slow readers, and whether each of them gets everything."""
    budget = Budget(16 * MIB)
    nursery.start_soon(budget.run)
    is_whole = {}

    async def slow(size):
        async with connected(page_server(size, budget)) as stream:
            await stream.send_all(get("usual"))
            is_whole[size] = await read(stream, size, 300 * KIB) == size

    async with trio.open_nursery() as readers:
        for size in sizes:
            readers.start_soon(slow, size)
            await trio.sleep(0.01)
        with await budget.turn():
            waited_s = trio.current_time()
    return waited_s, [is_whole[size] for size in sizes]


async def test_slow_readers_give_way_to_a_page_that_waits(nursery):
    waited_s, is_whole = await slow_reads_before_a_page(nursery, 24 * MIB, 12 * MIB)
    assert 30 < waited_s < 30.5
    assert is_whole == [False, True]


async def test_a_steady_reader_keeps_its_memory_for_30_s(nursery):
    waited_s, is_whole = await slow_reads_before_a_page(nursery, 8 * MIB, 8 * MIB + 1)
    assert waited_s > 5
    assert is_whole == [True, True]


@pytest.mark.long
async def test_an_unread_page_takes_only_the_memory_that_the_budget_counts(autojump_clock):
    async with standalone_api(autojump_clock) as (api, node), AsyncExitStack() as stack:
        await api.post("/topics/t/events", id="a", payload="x" * 2 * MIB, after=99)
        await api.get("/topics/t/events")
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        for _ in range(5):
            stream = await stack.enter_async_context(connected(node.node.http))
            await stream.send_all(cases.head(cases.HOST, target=cases.EVENTS))
            await stream.receive_some(1)
        assert 9 * MIB < node.node.service.output.used < 10 * MIB
        assert tracemalloc.get_traced_memory()[0] < 12 * MIB


@WAYS
async def test_a_steady_upload_may_take_minutes(autojump_clock, way):
    async with (
        standalone_api(autojump_clock) as (_, node),
        reached(node.node.http, way) as stream,
    ):
        await stream.send_all(upload_head(way, 2 * MIB))
        for start in range(0, 2 * MIB, 128 * KIB):
            await trio.sleep(10)
            await stream.send_all((b"" if start else cases.EVENT).ljust(128 * KIB))
        [reply] = await Conversation(stream).replies()
    assert reply.status == 200


@WAYS
async def test_an_upload_that_trickles_gets_408(autojump_clock, way):
    async with (
        standalone_api(autojump_clock) as (_, node),
        reached(node.node.http, way) as stream,
    ):
        await stream.send_all(upload_head(way, MIB))
        await send(stream, bytes(3100), 100)
        with trio.fail_after(1):
            [reply] = await Conversation(stream).replies()
    assert reply.status == 408


async def test_a_slow_upload_gives_its_memory_to_another_request(autojump_clock, monkeypatch):
    monkeypatch.setattr(requests, "_BUFFERED_BYTES_MAX", 128 * KIB)
    async with standalone_api(autojump_clock) as (api, node), connected(node.node.http) as stream:
        await stream.send_all(upload_head("usual", MIB))
        for _ in range(2):
            await stream.send_all(bytes(64 * KIB))
            await trio.sleep(20)
        await api.post("/topics/t/events", payload="")
        [reply] = await Conversation(stream).replies()
    assert "others need its memory" in json.loads(reply.body)["detail"]


@WAYS
@pytest.mark.parametrize("header", [b"Connection: close", b"Connection: keep-alive"])
async def test_a_refused_client_can_finish_its_upload_and_read_why(way, header):
    async with reached(server_of(refuse), way) as stream:
        await stream.send_all(upload_head(way, 25_000, header))
        await send(stream, bytes(25_000), 1000)
        [reply] = await Conversation(stream).replies()
    assert reply.status == 415


async def test_an_uploader_can_read_why_its_url_was_refused():
    async with connected(server_of(refuse, idle_timeout_ms=60_000)) as stream:
        await stream.send_all(cases.post(b"Content-Length: 9000", body=b"", target="/é".encode()))
        await send(stream, bytes(9000), 1000)
        [reply] = await Conversation(stream).replies()
    assert json.loads(reply.body)["detail"].endswith("an unencoded 'é'")


@WAYS
@pytest.mark.parametrize("header", [b"Connection: close", b"Connection: keep-alive"])
async def test_a_refused_upload_is_not_read_for_ever(way, header):
    async with reached(server_of(refuse), way) as stream:
        await stream.send_all(upload_head(way, MIB, header))
        with pytest.raises(trio.BrokenResourceError):
            await send(stream, bytes(33_000), 1000)


@pytest.mark.parametrize("way", ["usual", "relayed"])
async def test_a_client_that_expects_to_continue_is_refused_before_its_upload(way):
    async with reached(server_of(refuse), way) as stream:
        await stream.send_all(upload_head(way, MIB, EXPECT))
        [reply] = await Conversation(stream).replies()
        assert not await stream.receive_some()
    assert reply.status == 415
    assert reply.headers[b"connection"] == b"close"


class Http2:
    """A client that opens its window only as it reads."""

    def __init__(self, stream):
        self.stream = stream
        self.state = h2.connection.H2Connection()
        self.state.initiate_connection()
        self.state.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 32 * KIB})

    async def request(self, path=b"/", *, has_body=False):
        number = self.state.get_next_available_stream_id()
        headers = {b":method": b"GET", b":scheme": b"http", b":authority": b"a", b":path": path}
        self.state.send_headers(number, headers.items(), end_stream=not has_body)
        await self.stream.send_all(self.state.data_to_send())
        return number

    async def response(self, pause_s=0):
        """Return the next response's body, or None if its stream is reset."""
        body = b""
        while True:
            await self.stream.send_all(self.state.data_to_send())
            data = await self.stream.receive_some()
            assert data
            for event in self.state.receive_data(data):
                if isinstance(event, h2.events.DataReceived):
                    body += event.data
                    self.state.acknowledge_received_data(len(event.data), event.stream_id)
                elif isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
                    return body if isinstance(event, h2.events.StreamEnded) else None
            await trio.sleep(pause_s)


async def test_a_steady_reader_of_http2_gets_a_response_that_takes_minutes():
    async with connected(page_server(MIB)) as stream:
        await (client := Http2(stream)).request()
        assert len(await client.response(pause_s=4)) == MIB
    assert trio.current_time() > 60


async def test_an_unread_http2_response_is_charged_until_its_stream_is_reset():
    budget = Budget()
    async with connected(page_server(MIB, budget)) as stream:
        await (client := Http2(stream)).request()
        await trio.sleep(29)
        assert budget.used > 900 * KIB
        await trio.sleep(2)
        assert budget.used == 0
        assert await client.response() is None


async def test_a_disconnect_frees_an_unread_http2_response():
    budget = Budget()
    async with connected(page_server(MIB, budget)) as stream:
        await Http2(stream).request()
        await trio.sleep(1)
    assert budget.used == 0
    assert trio.current_time() == 1


async def test_an_http2_upload_that_was_refused_leaves_its_connection_usable():
    async with connected(server_of(refuse)) as stream:
        number = await (client := Http2(stream)).request(has_body=True)
        assert await client.response() == b""
        assert trio.current_time() == 0
        client.state.send_data(number, b"late")
        await client.request()
        assert await client.response() == b""


async def test_an_unencoded_letter_in_http2_is_served_as_if_it_were_encoded():
    async def show(exchange):
        await exchange.respond(200, {}, exchange.path.encode() + b" " + exchange.query)

    async with connected(server_of(show)) as stream:
        await (client := Http2(stream)).request("/é%2F?key=é".encode())
        assert await client.response() == b"/%C3%A9%2F key=%C3%A9"


async def time_to_close(server):
    await trio.sleep(0.01)
    began_s = trio.current_time()
    server.drain()
    await server.close(in_cluster=False)
    return trio.current_time() - began_s


@pytest.mark.parametrize("way", ["usual", "loose"])
async def test_a_stop_ends_a_download_that_has_stalled(way):
    async with connected(server := page_server(2 * MIB)) as stream:
        await stream.send_all(get(way))
        assert await time_to_close(server) == pytest.approx(1, abs=0.2)
        assert await read(stream, 2 * MIB, 2 * MIB) < 2 * MIB


@pytest.mark.parametrize("way", ["usual", "loose"])
async def test_a_stop_waits_for_a_download_whose_bytes_are_acknowledged(way, monkeypatch):
    monkeypatch.setattr(MemoryStream, "transferred_bytes", lambda _: int(trio.current_time() * 2))
    server = page_server(MIB)
    async with connected(server) as stream, trio.open_nursery() as nursery:
        await stream.send_all(get(way))
        nursery.start_soon(time_to_close, server)
        await trio.sleep(5)
        assert await read(stream, MIB, MIB) == MIB


@pytest.mark.parametrize("has_body", [True, False], ids=["upload", "download"])
async def test_a_stop_ends_an_http2_stream_that_has_stalled(has_body):
    async def page(exchange):
        while exchange.has_more_body:
            await exchange.receive()
        await exchange.respond(200, {}, bytes(MIB))

    async with connected(server := server_of(page)) as stream:
        await Http2(stream).request(has_body=has_body)
        assert await time_to_close(server) == pytest.approx(1, abs=0.2)


async def test_a_stop_waits_for_a_steady_reader_of_http2():
    async def page(exchange):
        await exchange.respond(200, {}, bytes(MIB))
        sent.set()

    sent = trio.Event()
    async with connected(server := server_of(page)) as stream, trio.open_nursery() as nursery:
        await (client := Http2(stream)).request()
        nursery.start_soon(time_to_close, server)
        with suppress(trio.BrokenResourceError):  # The last window update follows the close.
            await client.response(pause_s=0.1)
    assert sent.is_set()
    assert trio.current_time() > 2
