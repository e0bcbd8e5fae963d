"""A busy node keeps running work alive, drops what nobody waits for, and says so (I42)."""

import json
import re
import socket
from contextlib import asynccontextmanager, nullcontext, suppress
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.broker.router import CLIENT, Router
from chronosdb.node.frontends.http import pacing
from chronosdb.node.frontends.http.routes import ENDPOINTS
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.network.streams import TcpListener, TcpStream
from chronosdb.node.runtime.scheduling.admission import (
    ALLOWANCE,
    QUEUED_MAX,
    UNIT_BYTES,
    Admission,
    Gate,
    Waiter,
)
from chronosdb.node.runtime.scheduling.forwarding_hold import ForwardingHold
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ConnectionLost, Overloaded, Timeout
from chronosdb.wire.frames import frame
from tests.overload.kinds import NEW_WORK, batch_of
from tests.process.http_protocol import cases
from tests.process.http_protocol.conversation import Conversation
from tests.support.busy import fill, make_busy, shed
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
async def test_the_publish_of_a_client_that_leaves_is_dropped_only_if_it_sheds(clock, sheds):
    async with topic_broker(clock) as (node, client):
        leaving = await node.connect()
        make_busy(node.node.admission, 1)
        await leaving.publish_later(event("last"))
        await wait_all_tasks_blocked()
        if sheds:
            shed(node.node.admission.gate("native"))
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


@pytest.mark.parametrize("cut", [0, 30])
async def test_a_queued_http_publish_is_served_although_later_ones_are_refused(clock, cut):
    async with topic_broker(clock) as (node, _), connected(node.node.http) as stream:
        make_busy(node.node.admission, 3)
        data = request("events", payload="x")
        await stream.send_all(data[:cut])
        await wait_all_tasks_blocked()
        await stream.send_all(data[cut:])
        await wait_all_tasks_blocked()
        shed(node.node.admission.gate("http"), waiting=40)
        [reply] = await Conversation(stream).replies()
        assert reply.status == 200


async def test_a_request_behind_a_queued_http_publish_does_not_end_its_wait(clock):
    async with topic_broker(clock) as (node, client), connected(node.node.http) as stream:
        make_busy(node.node.admission, 3)
        for name in ("first", "second"):
            await stream.send_all(request("events", payload="", message_id=name))
            await trio.sleep(1)
        assert not (await client.get("first")).state
        conversation = Conversation(stream)
        for _ in range(2):
            [reply] = await conversation.replies()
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


async def test_a_new_connection_gets_its_refusal_before_it_is_closed(clock):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 3)
        fill(node.node.admission.gate("http"))
        async with first_publish(node) as (stream, _):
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
        *(
            "ack",
            "report",
            "set_progress",
            "nack",
            "extend",
            "release",
            "claim",
            "watch_leases",
            "leave",
        ),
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
    """Forward 500 requests a second to a peer. Yield their hold, and those that it has admitted."""

    async def answer(*_, **__):
        await trio.sleep(answer_s)

    hold = ForwardingHold(Admission())
    gate = hold.gate
    router = Router(None, None, SimpleNamespace(serve=lambda *_: None, request=answer), hold)
    admitted = set()

    async def forward():
        if hold.is_on or not gate.take(pacing.COST):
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
        yield hold, admitted
        nursery.cancel_scope.cancel()


@pytest.mark.long
@pytest.mark.usefixtures("autojump_clock")
async def test_requests_for_a_slow_peer_wait_at_the_gate():
    async with forwarding_flood(answer_s=0.5) as (hold, admitted):
        assert len(admitted) < 400
        assert hold.gate.waiting > 700
        assert hold.topics == {"t"}


@pytest.mark.parametrize(
    ("slow", "route", "waits"),
    [("t", "events", True), ("t", "groups/g/pull", False), ("other", "events", False)],
)
@pytest.mark.parametrize("headers", [[], [b"Connection: close"]])
async def test_a_slow_peer_holds_up_only_its_topics(clock, slow, route, waits, headers):
    fields = {"payload": ""} if route == "events" else {"wait": 0}
    async with topic_broker(clock) as (node, _), connected(node.node.http) as stream:
        hold = node.node._env.forwarding
        hold.topics.add(slow)
        hold.extend(3)
        began_s = trio.current_time()
        assert (await call(stream, route, *headers, **fields)).status == 200
        assert (trio.current_time() - began_s > 2) == waits


@pytest.mark.long
@pytest.mark.usefixtures("autojump_clock")
async def test_requests_for_a_silent_peer_hold_up_no_others():
    async with forwarding_flood(answer_s=3600) as (hold, _):
        assert not hold.gate.waiting


@pytest.mark.parametrize("kind", [m.Get, m.ListTopics, m.CountPending])
async def test_a_request_that_keeps_its_order_holds_up_no_renewal(clock, kind):
    fields = {m.Get: ("t", 0, b"new"), m.ListTopics: (), m.CountPending: ("t", 0, 0, 2**40, None)}
    async with topic_broker(clock) as (node, client):
        await client.publish(event("job"))
        await client.subscribe()
        job = await client.next_event()
        make_busy(node.node.admission, 5)
        await client.publish_later(event("new"))
        await client.post(kind(9000, *fields[kind]))
        with trio.fail_after(1):
            await client.extend(job, 10_000)
        assert not await client.drain(1000)
        await client.reply(9000)
        assert node.node.service.input.used == 0


async def test_slow_requests_hold_up_no_renewal(clock):
    async with topic_broker(clock) as (node, client):
        await client.publish(event("job"))
        await client.subscribe()
        job = await client.next_event()
        with node.threads.held("_write"):
            for number in range(40):
                request = NEW_WORK["Transact"]("t", f"e{number}")
                await client.post(replace(request, request=9000 + number))
            with trio.fail_after(1):
                await client.extend(job, 10_000)
            with pytest.raises(trio.TooSlowError), trio.fail_after(1):
                await client.reply(9000)
        for number in range(40):
            await client.reply(9000 + number)


async def test_a_publish_that_outlasts_the_timeout_behind_slow_requests_is_not_stored(clock):
    async with topic_broker(clock) as (node, client):
        with node.threads.held("_write"):
            for number in range(100):
                await client.post(
                    replace(NEW_WORK["Transact"]("t", f"e{number}"), request=9000 + number)
                )
            late = await client.publish_later(event("late"))
            await trio.sleep(11)
        with pytest.raises(Overloaded):
            await client.reply(late)
        assert not (await client.get("late")).state


async def test_a_run_of_refusals_spares_other_topics_and_requests(clock):
    async with topic_broker(clock) as (node, client):
        await client.create_topic("u")
        make_busy(node.node.admission, 1)
        await client.publish_later(event("first"))
        await wait_all_tasks_blocked()
        shed(gate := node.node.admission.gate("native"), waiting=20)
        batch = batch_of("e")
        refused = [m.Publish(number, "t", 0, batch) for number in range(9000, 9009)]
        spared = [
            m.Ping(9010),
            m.Publish(9011, "u", 0, batch),
            m.PublishInOrder(9012, "t", 0, batch),
        ]
        messages = [one for n in range(3) for one in (*refused[3 * n : 3 * n + 3], spared[n])]
        await client.stream.send_all(b"".join(frame(m.encode(one)) for one in messages))
        for one in refused:
            with pytest.raises(Overloaded):
                await client.reply(one.request)
        assert gate.refused == len(refused)
        for one in spared:
            await client.reply(one.request)


async def test_credit_does_not_pass_the_subscribe_that_it_follows(clock):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 1)
        await client.publish_later(event("job"))
        await client.post(m.Subscribe(9000, 1, "t", "g", "shared", "earliest", 0, "member"))
        await client.post(m.Credit(1, 1))
        with trio.fail_after(3):
            await client.next_event()


async def test_a_flood_of_one_topic_holds_up_no_other_on_its_connection(clock):
    async with topic_broker(clock) as (node, _), node.library() as db:
        await db.create_topic("quiet")
        for topic in ("t", "quiet"):
            await db.publish(topic, b"")
        make_busy(node.node.admission, 1)
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(db.publish, "t", bytes(ALLOWANCE * UNIT_BYTES))
            await trio.sleep(0.1)
            with trio.fail_after(3):
                await db.publish("quiet", b"")


@pytest.mark.parametrize(
    ("other", "status"), [({}, 503), ({"topic": b"u"}, 200), ({"user": b"b"}, 200)]
)
async def test_only_the_http_caller_that_sheds_is_refused(clock, other, status):
    def publish(topic=b"t", user=b"a"):
        data = request("events", b"Authorization: Bearer " + user, payload="")
        return data.replace(b"/topics/t/", b"/topics/" + topic + b"/")

    async with (
        topic_broker(clock) as (node, client),
        connected(node.node.http) as first,
        connected(node.node.http) as second,
    ):
        await client.create_topic("u")
        make_busy(node.node.admission, 1)
        await first.send_all(publish())
        await wait_all_tasks_blocked()
        shed(node.node.admission.gate("http"), waiting=40)
        await second.send_all(publish(**other))
        [reply] = await Conversation(second).replies()
        assert reply.status == status


@pytest.mark.parametrize("busy_s", [6, 60])
async def test_a_refused_connect_tries_until_its_timeout(clock, monkeypatch, busy_s):
    async with topic_broker(clock) as (node, _):
        began_s = trio.current_time()
        tries = []

        async def admit(_gate, _stream):
            tries.append(trio.current_time() - began_s)
            await trio.lowlevel.checkpoint()
            return tries[-1] > busy_s

        monkeypatch.setattr(Gate, "admit_connection", admit)
        refusal = pytest.raises(ConnectionLost, match="more requests than it can serve")
        with refusal if busy_s > 15 else nullcontext():
            async with node.library(timeout_s=15):
                pass
        assert min(busy_s, 14.9) < trio.current_time() - began_s <= 15
        assert len(tries) <= 10
