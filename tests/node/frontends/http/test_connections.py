"""HTTP/1.1 connections: requests in pieces, limits, what a request costs, and its metric."""

import errno
import json
from contextlib import AsyncExitStack, suppress

import pytest
import trio
from trio.testing import open_stream_to_socket_listener, wait_all_tasks_blocked

from chronosdb.node.frontends.http import fallback
from chronosdb.node.frontends.http import server as http_server
from chronosdb.node.frontends.http.exchange import encode_head
from chronosdb.node.frontends.http.routes import consuming
from chronosdb.node.runtime.network.streams import TcpListener
from tests.process.http_protocol import cases
from tests.process.http_protocol.conversation import Conversation
from tests.support.http_api import standalone_api
from tests.support.http_transport import call, connected, request, server_of
from tests.support.secured import ADMIN_TOKEN, secured_broker, token_of

CASES = cases.USUAL | cases.UNUSUAL | cases.AMBIGUOUS | cases.WHOLE_URLS


async def echo(exchange):
    if exchange.path == "/health":
        await exchange.respond(200, {}, b"OK")
        return
    body = b""
    while exchange.has_more_body:
        body += await exchange.receive()
    seen = exchange.method, exchange.path, exchange.query, exchange.headers, body
    await exchange.respond(200, {}, repr(seen).encode())


async def outcome(case, cut):
    async with connected(server_of(echo)) as stream:
        with suppress(trio.BrokenResourceError):
            await stream.send_all(case.data[:cut])
            await wait_all_tasks_blocked()
            await stream.send_all(case.data[cut:])
        replies, stays_open = await Conversation(stream).outcome(*case[:2])
    return [(reply.status, reply.body) for reply in replies], stays_open


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
async def test_a_request_may_be_cut_at_any_byte(name):
    case = CASES[name]
    whole = await outcome(case, 0)
    for cut in range(1, len(case.data)):
        assert await outcome(case, cut) == whole, cut


@pytest.mark.parametrize("name", cases.USUAL)
async def test_a_usual_request_does_not_need_hypercorn(name, monkeypatch):
    monkeypatch.delattr(fallback, "serve")
    replies, stays_open = await outcome(CASES[name], 0)
    assert len(replies) == len(CASES[name].statuses)
    assert stays_open == CASES[name].stays_open


@pytest.mark.parametrize("name", cases.AMBIGUOUS)
async def test_ambiguous_framing_is_refused_and_ends_the_connection(name):
    assert await outcome(CASES[name], 0) == ([(400, b"")], False)


async def test_a_whole_url_names_the_path_and_the_host(node):
    for name, case in cases.WHOLE_URLS.items():
        async with connected(node.node.http) as stream:
            await stream.send_all(case.data)
            [reply] = await Conversation(stream).replies()
        assert [reply.status] == case.statuses, name


@pytest.mark.parametrize("name", cases.UNENCODED)
async def test_the_refusal_of_an_unencoded_url_says_so(name):
    replies, _ = await outcome(cases.UNENCODED[name], 5)
    assert "must be percent-encoded" in json.loads(replies[-1][1])["detail"]


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("get", b"200 OK"),
        ("expect", b"100 Continue"),
        ("lowercase method", b"200 OK"),
        ("no host", b"400 Bad Request"),
    ],
)
async def test_a_status_line_has_its_reason_phrase(name, line):
    async with connected(server_of(echo)) as stream:
        await stream.send_all(CASES[name].data)
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 %s\r\n" % line)


@pytest.mark.usefixtures("autojump_clock")
async def test_the_rest_of_a_refused_body_is_never_taken_for_a_request():
    async with connected(server_of(echo)) as stream:
        await stream.send_all(cases.post(b"Content-Length: 999", target=b"/health"))
        await trio.sleep(6)
        [reply], stays_open = await Conversation(stream).outcome(b"")
    assert reply.status == 200
    assert not stays_open


@pytest.mark.usefixtures("autojump_clock")
async def test_a_head_that_trickles_in_does_not_extend_the_idle_timeout():
    async with connected(server_of(echo, idle_timeout_ms=5500)) as stream:
        with suppress(trio.BrokenResourceError):
            for byte in cases.head(cases.HOST):
                await stream.send_all(bytes([byte]))
                await trio.sleep(1)
    assert trio.current_time() == 6


@pytest.mark.usefixtures("autojump_clock")
async def test_a_pipeline_behind_a_slow_request_is_not_read_without_limit():
    async def slow(exchange):
        await trio.sleep(60)
        await exchange.respond(204, {})

    async with connected(server_of(slow)) as stream:
        with trio.move_on_after(50) as blocked:
            await stream.send_all(cases.head(cases.HOST) * 5000)
        assert blocked.cancelled_caught
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 204")


@pytest.mark.parametrize("value", [b"a\r\nb: c", b"a\nb", b"a\r"])
def test_a_header_cannot_add_a_line(value):
    with pytest.raises(ValueError, match="line break"):
        encode_head(b"HTTP/1.1 200 ", {b"name": value})


async def test_each_request_of_a_connection_has_its_own_credentials(clock):
    async with secured_broker(clock) as (node, admin), connected(node.node.http) as stream:
        reader = await token_of(admin, "shop", "read:t")
        for token, status in ((ADMIN_TOKEN, 200), ("", 401), (reader, 403), (ADMIN_TOKEN, 200)):
            header = f"Authorization: Bearer {token}".encode()
            assert (await call(stream, "events", header, payload="")).status == status


async def test_a_request_that_times_out_leaves_its_connection_usable(clock, monkeypatch):
    monkeypatch.setattr(consuming.routes.endpoints[0], "timeout_s", 5)
    async with standalone_api(clock) as (_, node), connected(node.node.http) as stream:
        assert b"within 5 s" in (await call(stream, "groups/g/pull", wait=60)).body
        assert (await call(stream, "events", payload="")).status == 200


async def test_a_pull_leases_nothing_once_its_client_has_stopped_sending(clock):
    async with standalone_api(clock) as (api, node), connected(node.node.http) as stream:
        await stream.send_all(request("groups/g/pull", wait=60))
        await trio.sleep(1)
        await stream.send_eof()
        await trio.sleep(1)
        await api.post("/topics/t/events", payload="")
        await trio.sleep(1)
        assert len((await api.post("/topics/t/groups/g/pull"))["events"]) == 1


class Spawned(trio.abc.Instrument):
    """Notes the tasks that one task starts in its own nurseries."""

    def __init__(self):
        self.parents = []

    def task_spawned(self, task):
        self.parents.append(task.parent_nursery.parent_task.name)


@pytest.mark.long
async def test_a_usual_job_starts_no_task(clock):
    async with standalone_api(clock) as (_, node), connected(node.node.http) as stream:
        await call(stream, "groups/g/pull")
        trio.lowlevel.add_instrument(spawned := Spawned())
        await call(stream, "events", payload="", after=2)
        for verdicts in ({"extend": {"lease": 9}, "nack": {}}, {"ack": {}}):
            [event] = json.loads((await call(stream, "groups/g/pull", wait=60)).body)["events"]
            for verdict, fields in verdicts.items():
                route = f"groups/g/{verdict}"
                reply = await call(stream, route, receipts=[event["receipt"]], **fields)
                assert reply.status == 204
        assert [name for name in spawned.parents if "connected" in name] == []
        await call(stream, "batch", events=[{"id": n, "payload": ""} for n in range(9)])
        assert [name for name in spawned.parents if "connected" in name]


async def test_requests_that_arrive_together_share_a_commit(clock):
    async with standalone_api(clock) as (api, node), AsyncExitStack() as stack:
        event = {"payload": "", "key": "k", "after": 99}
        index = (await api.post("/topics/t/events", **event))["partition"]
        commits = []
        partition = node.node.service._backend.broker.partition("t", index)
        partition._committer.listeners.append(lambda *_: commits.append(None))
        streams = [await stack.enter_async_context(connected(node.node.http)) for _ in range(20)]
        await trio.sleep(0.01)
        for stream in streams:
            stream.send_now(request("events", **event))
        for stream in streams:
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
        assert len(commits) == 1


async def test_requests_are_counted_by_template_and_status_class(clock):
    async with standalone_api(clock) as (api, node):
        await api.get("/topics/t/events/a/b", 404)
        await api.get("/topics/u/events/c", 404)
        await api.send("BREW", "/tea")
        with trio.move_on_after(1):
            await api.post("/topics/t/groups/g/pull", wait=60)
        assert dict(node.node.requests.metric().samples) == {
            ("PUT", "/api/v1/topics/{topic}", "2xx"): 1,
            ("GET", "/api/v1/topics/{topic}/events/{message_id}", "4xx"): 2,
            ("other", "other", "4xx"): 1,
            ("POST", "/api/v1/topics/{topic}/groups/{group}/pull", "abandoned"): 1,
        }


async def test_a_connection_that_cannot_be_accepted_before_the_close_is_served(monkeypatch, caplog):
    refused = trio.Event()

    async def refuse(_):
        refused.set()
        raise OSError(errno.EMFILE, "too many open files")

    monkeypatch.setattr(TcpListener, "accept", refuse)
    monkeypatch.setattr(http_server, "_LAST_IDLE_S", 60)
    server = server_of(echo, idle_timeout_ms=60_000)
    [listening] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    client = await open_stream_to_socket_listener(listening)
    async with client, trio.open_nursery() as nursery:
        await client.send_all(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n")
        await trio.lowlevel.wait_readable(listening.socket)
        nursery.start_soon(server.run, [TcpListener(listening)])
        await refused.wait()
        server.drain()
        await server.close(in_cluster=False)
        response = b"".join([data async for data in client])
        nursery.cancel_scope.cancel()
    assert response.startswith(b"HTTP/1.1 200")
    assert "cannot accept an HTTP connection" in caplog.text
