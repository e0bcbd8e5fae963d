"""A busy node keeps running work alive, drops what nobody waits for, and says so (I42)."""

import json
import re
import socket
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.broker.router import CLIENT, Router
from chronosdb.node.frontends.http import pacing
from chronosdb.node.frontends.http.routes import ENDPOINTS
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.network.streams import TcpListener, TcpStream
from chronosdb.node.runtime.scheduling.admission import FORWARDED, QUEUED_MAX, Admission, Waiter
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Overloaded, Timeout
from tests.process.http_protocol import cases
from tests.process.http_protocol.conversation import Conversation
from tests.support.busy import fill, make_busy
from tests.support.http_transport import call, connected, request
from tests.support.in_process import topic_broker
from tests.support.raw_client import event
from tests.support.secured import secured_broker, token_of


async def test_renewals_acks_pings_and_the_status_pass_waiting_publishes(clock):
    async with topic_broker(clock) as (node, client):
        await client.publish(event("job"))
        await client.subscribe()
        job = await client.next_event()
        make_busy(node.node.admission, 5)
        waiting = await client.publish_later(event("new"))
        with trio.fail_after(1):
            await client.extend(job, 1000)
            await client.ack(job)
            await client.call(m.Ping)
            await client.call(m.DescribeCluster, None)
        assert not await client.drain(1000)
        assert isinstance(await client.reply(waiting), m.Published)


async def test_waiting_publishes_keep_their_order_and_precede_a_lookup(clock):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 1)
        numbers = [await client.publish_later(event(f"e{n}")) for n in range(20)]
        began_s = trio.current_time()
        await client.get("e19")
        assert trio.current_time() - began_s > 0.9
        for number in numbers:
            await client.reply(number)
        await client.subscribe()
        assert [one.message_id for one in await client.events(20)] == [f"e{n}" for n in range(20)]
        assert node.node.service.input.used == 0


async def test_a_publish_that_has_outlasted_the_timeout_is_not_stored(clock):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 11)
        with pytest.raises(Overloaded, match="more requests than it can serve"):
            await client.publish(event("late"))
        assert not (await client.get("late")).state


async def test_a_shorter_timeout_counts_too(clock):
    async with topic_broker(clock) as (node, client), node.library(timeout_s=2) as db:
        make_busy(node.node.admission, 3)
        with pytest.raises(Timeout):
            await db.publish("t", b"", message_id="late")
        await trio.sleep(2)
        assert not (await client.get("late")).state


async def test_a_client_with_a_longer_timeout_still_succeeds(clock):
    async with topic_broker(clock) as (node, _), node.library(timeout_s=60) as db:
        make_busy(node.node.admission, 11)
        assert not (await db.publish("t", b"")).duplicate


@pytest.mark.parametrize("sheds", [False, True])
async def test_the_publish_of_a_client_that_leaves_is_dropped_only_under_overload(clock, sheds):
    async with topic_broker(clock) as (node, client):
        leaving = await node.connect()
        make_busy(node.node.admission, 1)
        await leaving.publish_later(event("last"))
        await wait_all_tasks_blocked()
        if sheds:
            fill(node.node.admission.gate("native"))
        await leaving.post(m.Closing("done"))
        await trio.sleep(2)
        assert bool((await client.get("last")).state) != sheds
        assert node.node.service.input.used == 0


@pytest.mark.parametrize("cut", [0, 30])
async def test_an_http_publish_whose_caller_has_gone_is_not_stored(clock, cut):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 3)
        async with connected(node.node.http) as stream:
            data = request("events", payload="", message_id="gone")
            await stream.send_all(data[:cut])
            await wait_all_tasks_blocked()
            await stream.send_all(data[cut:])
            await trio.sleep(2)
        await trio.sleep(2)
        assert not (await client.get("gone")).state


@pytest.mark.parametrize("cut", [0, 30])
async def test_a_refused_http_publish_leaves_its_connection_usable(clock, cut):
    async with topic_broker(clock) as (node, _), connected(node.node.http) as stream:
        make_busy(node.node.admission, 3)
        fill(node.node.admission.gate("http"))
        data = request("events", payload="")
        await stream.send_all(data[:cut])
        await wait_all_tasks_blocked()
        await stream.send_all(data[cut:])
        [reply] = await Conversation(stream).replies()
        assert reply.status == 503
        assert json.loads(reply.body)["code"] == "overloaded"
        route = "POST", "/api/v1/topics/{topic}/events", "5xx"
        assert node.node.requests.metric().samples == [(route, 1)]
        await trio.sleep(4)
        assert (await call(stream, "events", payload="")).status == 200


@pytest.mark.parametrize(
    ("framing", "count"),
    [(b"Transfer-Encoding: chunked", 4096), (b"Content-Length: 50000", 128 * 2**20 // 50_000)],
)
async def test_the_gate_holds_as_large_a_burst_as_a_node_serves_at_once(clock, framing, count):
    async with topic_broker(clock) as (node, _), connected(node.node.http) as stream:
        make_busy(node.node.admission, 3)
        await stream.send_all(cases.post(framing, body=b"", target=b"/api/v1/topics/t/events"))
        await wait_all_tasks_blocked()
        [cost] = node.node.admission.sources.values()
        assert cost * count <= QUEUED_MAX


async def test_a_queued_http_publish_is_refused_before_the_one_behind_it_is_served(clock):
    async with topic_broker(clock) as (node, client), connected(node.node.http) as stream:
        make_busy(node.node.admission, 3)
        await stream.send_all(request("events", payload="", message_id="first"))
        await wait_all_tasks_blocked()
        node.node.admission.gate("http")._shed(trio.current_time() + 2)
        await stream.send_all(request("events", payload="", message_id="second"))
        conversation = Conversation(stream)
        replies = await conversation.replies() + await conversation.replies()
        assert [one.status for one in replies] == [503, 200]
        assert not (await client.get("first")).state


@pytest.mark.parametrize("cut", [0, 30])
async def test_a_queued_large_http_publish_is_served_although_later_ones_are_refused(clock, cut):
    async with topic_broker(clock) as (node, _), connected(node.node.http) as stream:
        make_busy(node.node.admission, 3)
        data = request("events", payload="x" * 40_000)
        await stream.send_all(data[:cut])
        await wait_all_tasks_blocked()
        await stream.send_all(data[cut:])
        await wait_all_tasks_blocked()
        node.node.admission.gate("http")._shed(trio.current_time() + 2)
        [reply] = await Conversation(stream).replies()
        assert reply.status == 200


async def test_the_wait_at_the_gate_is_not_idle_time(clock):
    async with (
        topic_broker(clock, idle_timeout_ms=6000) as (node, _),
        connected(node.node.http) as stream,
    ):
        make_busy(node.node.admission, 8)
        assert (await call(stream, "events", payload="")).status == 200


@asynccontextmanager
async def first_publish(node):
    """Yield a TCP connection whose publish has arrived before the node accepts it."""
    [listener] = map(TcpListener, await trio.open_tcp_listeners(0, host="127.0.0.1"))
    stream = await trio.open_tcp_stream(*split_address(listener.address))
    await stream.send_all(request("events", payload="", message_id="first"))
    async with stream, trio.open_nursery() as nursery:
        nursery.start_soon(node.node.http.run, [listener])
        await wait_all_tasks_blocked()
        yield stream, nursery
        nursery.cancel_scope.cancel()


async def test_a_new_connection_waits_for_its_turn_without_a_task(clock):
    async with topic_broker(clock) as (node, _):
        make_busy(node.node.admission, 3)
        async with first_publish(node) as (stream, nursery):
            [server] = nursery.child_tasks
            assert len(server.child_nurseries[0].child_tasks) == 1
            [reply] = await Conversation(stream).replies()
            assert reply.status == 200
            assert (await call(stream, "events", payload="")).status == 200
        assert node.node.http._connections == 0


@pytest.mark.parametrize("has_waited", [False, True])
async def test_a_new_connection_gets_its_refusal_before_it_is_closed(clock, has_waited):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 3)
        gate = node.node.admission.gate("http")
        if not has_waited:
            fill(gate)
        async with first_publish(node) as (stream, _):
            gate._shed(trio.current_time() + 2)
            response = b"".join([bytes(part) async for part in stream])
            assert response.startswith(b"HTTP/1.1 503 ")
            assert node.node.http._connections == 0
        assert not (await client.get("first")).state


@pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="needs Linux")
async def test_a_new_connection_that_has_closed_meanwhile_is_not_served(clock):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 3)
        async with first_publish(node) as (stream, _):
            await stream.aclose()
            await trio.sleep(4)
        route = "POST", "/api/v1/topics/{topic}/events", "abandoned"
        assert node.node.requests.metric().samples == [(route, 1)]
        assert not (await client.get("first")).state


async def test_a_server_that_stops_closes_the_connections_that_wait(clock):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 3)
        async with first_publish(node):
            assert node.node.http._connections == 1
        assert node.node.http._connections == 0
        await trio.sleep(4)
        assert not (await client.get("first")).state


async def test_an_http_worker_renews_and_acks_while_publishes_are_refused(clock):
    async with topic_broker(clock) as (node, client), connected(node.node.http) as stream:
        await client.publish(event("job"))
        [job] = json.loads((await call(stream, "groups/g/pull", wait=1)).body)["events"]
        make_busy(node.node.admission, 5)
        fill(node.node.admission.gate("http"))
        with trio.fail_after(1):
            for verb, more in (("extend", {"lease": 5}), ("ack", {})):
                reply = await call(stream, f"groups/g/{verb}", receipts=[job["receipt"]], **more)
                assert reply.status == 204


def test_the_urgent_routes_exist():
    urgent = {one.handler.__name__ for one in ENDPOINTS if pacing._URGENT.fullmatch(one.path)}
    assert urgent == {
        *("ack", "nack", "extend", "release", "claim", "watch_leases", "leave"),
        *("pause_group", "pause_schedule", "get_cluster", "get_stats", "whoami"),
    }


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="needs Linux")
@pytest.mark.parametrize("leaves", [False, True])
async def test_no_handshake_begins_for_a_client_that_has_left(leaves):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
    ):
        client.sendall(b"hello")
        if leaves:
            client.close()
        make_busy(admission := Admission(), 2)
        async with TcpStream(listener.accept()[0]) as stream:
            assert await admission.gate("test").admit_connection(stream) != leaves


@pytest.mark.parametrize(("grant", "is_named"), [("describe:*", True), ("describe:other", False)])
async def test_the_notice_names_topics_and_callers_to_those_who_may_see_all(clock, grant, is_named):
    async with (
        secured_broker(clock) as (node, admin),
        node.library(token=await token_of(admin, "viewer", grant)) as viewer,
    ):
        make_busy(node.node.admission, 6)
        await admin.publish("t", b"")
        [notice] = (await viewer.cluster.status()).notices
    assert notice.kind == "node_overloaded"
    assert bool(re.search(r"topics: .t. \(100%\); busiest callers: ", notice.message)) == is_named


@asynccontextmanager
async def forwarding_flood(answer_s):
    """Forward 500 requests a second to a peer. Yield their gate, and those that it has admitted."""

    async def answer(*_, **__):
        await trio.sleep(answer_s)

    gate = Admission().gate("http")
    router = Router(None, None, SimpleNamespace(serve=lambda *_: None, request=answer), gate)
    admitted = set()

    async def forward():
        if not gate.take(pacing.COST):
            gate.add("flood", waiter := Waiter(pacing.COST, bool))
            await waiter.wait()
        admitted.add(task := trio.lowlevel.current_task())
        with suppress(Timeout):
            await router.request("peer", SimpleNamespace(topic="t"), m.Published, CLIENT)
        admitted.remove(task)

    async with trio.open_nursery() as nursery:
        for _ in range(150):
            for _ in range(10):
                nursery.start_soon(forward)
            await trio.sleep(0.02)
        yield gate, admitted
        nursery.cancel_scope.cancel()


@pytest.mark.long
@pytest.mark.usefixtures("autojump_clock")
async def test_requests_for_a_slow_peer_wait_at_the_gate():
    async with forwarding_flood(answer_s=0.5) as (gate, admitted):
        assert len(admitted) < 400
        assert gate.waiting > 700
        assert gate.topics == {"t"}


@pytest.mark.parametrize(
    ("slow", "route", "waits"),
    [("t", "events", True), ("t", "groups/g/pull", False), ("other", "events", False)],
)
@pytest.mark.parametrize("headers", [[], [b"Connection: close"]])
async def test_a_slow_peer_holds_up_only_its_topics(clock, slow, route, waits, headers):
    fields = {"payload": ""} if route == "events" else {"wait": 0}
    async with topic_broker(clock) as (node, _), connected(node.node.http) as stream:
        gate = node.node.admission.gate(FORWARDED)
        gate.topics.add(slow)
        gate.hold(3)
        began_s = trio.current_time()
        assert (await call(stream, route, *headers, **fields)).status == 200
        assert (trio.current_time() - began_s > 2) == waits


@pytest.mark.long
@pytest.mark.usefixtures("autojump_clock")
async def test_requests_for_a_silent_peer_hold_up_no_others():
    async with forwarding_flood(answer_s=3600) as (gate, _):
        assert not gate.waiting
