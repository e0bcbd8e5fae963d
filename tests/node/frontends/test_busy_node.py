"""A busy node keeps running work alive, drops what nobody waits for, and says so (I42)."""

import json
import re
import socket

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.frontends.http import pacing
from chronosdb.node.frontends.http.routes import ENDPOINTS
from chronosdb.node.runtime.admission import QUEUED_MAX, Admission, Waiter
from chronosdb.node.runtime.streams import TcpStream
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Overloaded, Timeout
from tests.process.http_protocol.conversation import Conversation
from tests.support.busy import make_busy
from tests.support.http_transport import call, connected, request
from tests.support.in_process import topic_broker
from tests.support.raw_client import event
from tests.support.secured import secured_broker, token_of


def fill(gate):
    """Make a gate shed, with work of many other callers."""
    for lane in range(32):
        gate.add(lane, Waiter(QUEUED_MAX // 16, bool))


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


async def test_an_http_publish_whose_caller_has_gone_is_not_stored(clock):
    async with topic_broker(clock) as (node, client):
        make_busy(node.node.admission, 3)
        async with connected(node.node.http) as stream:
            await stream.send_all(request("events", payload="", message_id="gone"))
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
