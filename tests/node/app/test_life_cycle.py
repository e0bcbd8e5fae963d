"""A planned stop and start shows to no client (I44). `tests.process.outages.restarts` is the judge."""

import json
import logging
from contextlib import AsyncExitStack

import pytest
import trio

from chronosdb.node.frontends.http.probes import NodeEndpoints
from chronosdb.node.peers.link import Link
from chronosdb.raft import NodeState
from tests.process.http_protocol.conversation import Conversation
from tests.support.http_api import Api, cluster_api, everywhere, ids, publish, standalone_api
from tests.support.http_transport import call, connected, request, server_of
from tests.support.in_cluster import cluster

pytestmark = pytest.mark.long
PULL = "/topics/t/groups/g/pull"
PARSERS = pytest.mark.parametrize("newline", [b"\r\n", b"\n"], ids=["strict", "fallback"])


def first(world):
    return getattr(world, "any", world)


async def status_of(machine, path):
    response = await Api(machine).send("GET", f"http://localhost{path}")
    return response.status_code, response.text


async def send(stream, route, **fields):
    await stream.send_all(request(route, **fields))


async def reply_on(stream):
    [reply] = await Conversation(stream).replies()
    return reply


async def launch_slowly(machine):
    await machine.stop()
    machine.threads.delay_s = lambda: 0.1
    machine.launch()
    await trio.sleep(0.05)


@everywhere
async def test_a_request_waits_for_a_starting_node_and_a_probe_does_not(clock, start):
    async with start(clock) as (_, world):
        machine = first(world)
        await launch_slowly(machine)
        began_s = trio.current_time()
        assert await status_of(machine, "/ready") == (503, "STARTING")
        assert trio.current_time() == began_s
        await Api(machine).post("/topics/t/events", payload="x")


@pytest.mark.parametrize(
    ("prefer", "waits_s"),
    [
        (None, 30),
        ("wait=0", 0),
        ("wait=7", 7),
        ('respond-async, Wait = "5"; x=y, wait=9', 5),
        ("wait=" + "9" * 5000, 30),
        ("wait=-3", 30),
        ("wait=2.5", 30),
        ("await=9", 30),
    ],
    ids=lambda value: str(value)[:20],
)
async def test_a_request_waits_for_a_slow_start_as_long_as_it_prefers(clock, prefer, waits_s):
    async with standalone_api(clock) as (_, node):
        await launch_slowly(node)
        node.threads.delay_s = lambda: 40
        assert await time_to_refuse(node, prefer) == pytest.approx(waits_s)
        node.threads.delay_s = lambda: 0
        await trio.sleep(40)
        await node.settled()


async def test_a_request_whose_client_left_during_the_start_is_not_stored(clock):
    async with standalone_api(clock) as (api, node):
        await launch_slowly(node)
        async with connected(node.node.http) as stream:
            await stream.send_all(request("events", payload="x", after="1h"))
            await trio.sleep(0.01)
        await node.settled()
        assert await api.pages("/topics/t/events") == []


def delay_dials(monkeypatch, delay_s):
    async def dial_late(link):
        await trio.sleep(delay_s)
        return await dial(link)

    dial = Link._dial
    monkeypatch.setattr(Link, "_dial", dial_late)


async def time_to_refuse(machine, prefer=None):
    began_s = trio.current_time()
    problem = await Api(machine, prefer=prefer).post("/topics/t/events", 503, payload="x")
    assert problem["retryable"]
    return trio.current_time() - began_s


@pytest.mark.parametrize(("dial_s", "waits_s"), [(0, 0), (60, 1.5)], ids=["refusing", "silent"])
async def test_no_request_waits_for_a_node_without_a_majority(clock, monkeypatch, dial_s, waits_s):
    async with cluster(clock) as nodes:
        machine = nodes.any
        await nodes.stop()
        delay_dials(monkeypatch, dial_s)
        machine.launch()
        await trio.sleep(0.5)
        assert await time_to_refuse(machine) == pytest.approx(waits_s, abs=0.1)
        assert await time_to_refuse(machine) == 0
        await machine.stop()


async def test_a_node_without_a_majority_says_why_it_refuses(clock):
    async with cluster(clock) as nodes:
        machine = nodes.any
        await nodes.stop()
        machine.launch()
        await trio.sleep(0.5)
        assert "cannot reach enough" in (await status_of(machine, "/v1/topics"))[1]
        await machine.stop()


async def test_a_stop_refuses_a_request_that_waits_for_the_start(clock, monkeypatch):
    async def stop_later():
        await trio.sleep(1)
        await machine.stop()

    async with cluster(clock) as nodes, trio.open_nursery() as nursery:
        machine = nodes.any
        await machine.stop()
        delay_dials(monkeypatch, 60)
        machine.launch()
        nursery.start_soon(stop_later)
        assert await time_to_refuse(machine) == pytest.approx(1)


async def test_a_request_waits_for_a_node_whose_majority_answers_late(clock, monkeypatch):
    async with cluster_api(clock) as (_, nodes):
        machine, other, _ = nodes.running
        await machine.stop()
        await other.stop()
        delay_dials(monkeypatch, 0.75)
        machine.launch()
        await Api(machine).get("/topics")
        await machine.settled()


async def test_requests_wait_again_once_a_majority_has_returned(clock):
    async with cluster_api(clock) as (_, nodes):
        machine, other, _ = nodes.running
        await nodes.stop()
        machine.launch()
        await trio.sleep(5)
        other.launch()
        await trio.sleep(0.11)
        assert await status_of(machine, "/ready") == (503, "STARTING")
        await Api(machine).get("/topics")
        await machine.settled()
        await other.settled()


@everywhere
async def test_a_stop_answers_a_publish_that_has_begun(clock, start):
    async with start(clock) as (_, world):
        machine = first(world)
        async with connected(machine.node.http) as stream:
            machine.threads.delay_s = lambda: 0.2
            await send(stream, "batch", events=[{"payload": str(n)} for n in range(9)])
            await trio.sleep(0.01)
            await machine.stop()
            reply = await reply_on(stream)
        assert reply.status == 200
        assert reply.headers[b"connection"] == b"close"


@everywhere
@pytest.mark.parametrize("route", ["pull", "watch"])
async def test_a_stop_ends_a_long_poll_at_once(clock, start, route):
    async with start(clock) as (api, world):
        machine = first(world)
        await api.post(PULL)
        async with connected(machine.node.http) as stream, trio.open_nursery() as nursery:
            await send(stream, f"groups/g/{route}", wait="50s", worker={"host": "h", "pid": 1})
            await trio.sleep(2.1)
            nursery.start_soon(machine.stop)
            with trio.fail_after(0.2):
                assert (await reply_on(stream)).status == 200


async def test_a_draining_node_leases_nothing_and_sends_its_client_elsewhere(clock):
    async with cluster_api(clock) as (api, nodes), trio.open_nursery() as nursery:
        await publish(api, 6)
        stopping, other = nodes.running[:2]
        async with connected(stopping.node.http) as stream:
            await trio.sleep(0.1)
            nursery.start_soon(stopping.stop)
            await trio.sleep(0.01)
            reply = await call(stream, "groups/g/pull", limit=9)
        assert json.loads(reply.body) == {"events": [], "unreachable": [0, 1, 2]}
        await trio.sleep(2)
        events = (await Api(other).post(PULL, limit=9))["events"]
        assert sorted(ids(events)) == [f"e{n}" for n in range(6)]
        assert {event["attempt"] for event in events} == {1}


def get(path, newline, header=b"accept: */*"):
    return newline.join([b"GET " + path + b" HTTP/1.1", b"host: localhost", header, b"", b""])


async def keep_busy(stream, newline=b"\r\n", path=b"/api/v1/topics", header=b"accept: */*"):
    """Send three requests, over a little more than a second."""
    for pause_s in (0, 0.6, 0.6):
        await trio.sleep(pause_s)
        await stream.send_all(get(path, newline, header))
        assert (await reply_on(stream)).status == 200


async def time_to_stop(machine):
    began_s = trio.current_time()
    await machine.stop()
    return trio.current_time() - began_s


async def test_a_kept_connection_is_told_that_it_closes(clock):
    async with standalone_api(clock) as (_, node), trio.open_nursery() as nursery:
        async with connected(node.node.http) as stream:
            await keep_busy(stream)
            nursery.start_soon(node.stop)
            await trio.sleep(0.9)
            reply = await call(stream, "events", payload="x")
        assert reply.status == 200
        assert reply.headers[b"connection"] == b"close"


@everywhere
@PARSERS
@pytest.mark.parametrize(
    ("path", "idle_s", "stop_s"),
    [(b"/api/v1/topics", 3, 0), (b"/api/v1/topics", 0.25, 0.75), (b"/ready", 0, 0)],
)
async def test_an_idle_connection_holds_up_a_stop_until_the_port_is_quiet(
    clock, start, newline, *, path, idle_s, stop_s
):
    async with start(clock) as (_, world), connected(first(world).node.http) as stream:
        await keep_busy(stream, newline, path)
        await trio.sleep(idle_s)
        assert await time_to_stop(first(world)) == pytest.approx(stop_s, abs=0.2)
        assert await stream.receive_some() == b""


@everywhere
@PARSERS
async def test_an_idle_client_that_allows_no_wait_does_not_hold_up_a_stop(clock, start, newline):
    async with start(clock) as (_, world), connected(first(world).node.http) as stream:
        await keep_busy(stream, newline, header=b"prefer: wait=0")
        assert await time_to_stop(first(world)) < 0.2
        assert await stream.receive_some() == b""


@pytest.mark.parametrize(("start", "stop_s"), [(standalone_api, 0), (cluster_api, 1)])
async def test_only_a_cluster_waits_for_what_follows_a_single_request(clock, start, stop_s):
    async with start(clock) as (_, world), connected(first(world).node.http) as stream:
        await trio.sleep(2)
        await call(stream, "events", payload="x")
        assert await time_to_stop(first(world)) == pytest.approx(stop_s, abs=0.2)


@PARSERS
async def test_a_proxy_can_use_up_its_pool_of_idle_connections(clock, newline):
    listing = get(b"/api/v1/topics", newline)
    async with cluster_api(clock) as (api, nodes), AsyncExitStack() as stack:
        machine = nodes.any
        pool = [await stack.enter_async_context(connected(machine.node.http)) for _ in range(3)]
        for stream in pool:
            await stream.send_all(listing)
            await reply_on(stream)
        await api.post(PULL)
        polling = await stack.enter_async_context(connected(machine.node.http))
        await send(polling, "groups/g/pull", wait="50s")
        await trio.sleep(5)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(machine.stop)
            for stream in pool:
                await trio.sleep(0.8)
                await stream.send_all(listing)
                assert (await reply_on(stream)).headers[b"connection"] == b"close"


@pytest.mark.usefixtures("clock")
async def test_a_worker_does_not_take_its_share_of_a_port_for_the_whole():
    server = server_of(NodeEndpoints(), is_shared=True)
    async with connected(server) as stream:
        await keep_busy(stream, path=b"/health")
        began_s = trio.current_time()
        server.drain()
        await server.close(in_cluster=True)
        assert trio.current_time() - began_s == pytest.approx(1)


async def test_an_idle_connection_stays_open_until_the_port_closes(clock):
    async with standalone_api(clock) as (_, node), connected(node.node.http) as stream:
        await call(stream, "events", payload="x")
        await trio.sleep(3)
        node.node.http.drain()
        await trio.sleep(3)
        assert (await call(stream, "events", payload="x")).status == 200


async def test_a_request_that_cannot_finish_is_answered_within_the_time_limit(clock):
    async with cluster_api(clock) as (_, nodes):
        machine, *others = nodes.running
        for other in others:
            await other.kill()
        async with connected(machine.node.http) as stream:
            await send(stream, "events", payload="x")
            await trio.sleep(0.01)
            with trio.fail_after(8.01):
                await machine.stop()
            reply = await reply_on(stream)
        assert b"the node has stopped before a result" in reply.body


async def test_a_handover_goes_on_while_it_makes_progress(clock, caplog, monkeypatch):
    monkeypatch.setattr("chronosdb.node.controller.reassigner._URGENT_MAX", 1)
    caplog.set_level(logging.INFO, "chronosdb.node.app")
    async with cluster(clock) as nodes:
        await nodes.topic(partitions=30)
        stopping, *others = nodes.running
        for node in others:
            node.threads.delay_s = lambda: 0.12
        began_s = trio.current_time()
        await stopping.stop()
        assert trio.current_time() - began_s > 3
        assert "timed out" not in caplog.text
        for node in others:
            node.threads.delay_s = float


@pytest.mark.parametrize("hands_over", [True, False])
async def test_a_node_is_fenced_as_soon_as_it_has_stopped(clock, monkeypatch, hands_over):
    async def refuse(*_):
        await trio.lowlevel.checkpoint()
        return False

    if not hands_over:
        monkeypatch.setattr(
            "chronosdb.node.replication.leader.Leadership.transfer_leadership", refuse
        )
    async with cluster(clock) as nodes:
        await nodes.topic()
        stopping, other = nodes.running[:2]
        await stopping.stop()
        await trio.sleep(0.3)
        assert other.view.nodes[stopping.name].state is NodeState.FENCED
        assert {*other.view.topics["t"].leaders} <= {node.name for node in nodes.running}


@pytest.mark.parametrize("settings", [{}, {"replication": 2}, {"acks": 2}], ids=str)
async def test_no_write_waits_long_for_a_node_that_has_stopped(clock, settings):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=6, **settings)
        await nodes.any.stop()
        for number in range(24):
            with trio.fail_after(1):
                await db.publish("t", b"", key=str(number))


async def test_a_stop_keeps_the_isr_of_a_partition_that_does_not_wait_for_it(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=1)
        await nodes.any.stop()
        await db.publish("t", b"")
        await trio.sleep(2)
        assert len(nodes.any.view.topics["t"].isrs[0]) == 3


async def test_peers_reach_a_node_as_soon_as_it_has_returned(clock):
    async with cluster(clock) as nodes:
        returning, *others = nodes.running
        for down_s in (5.0, 5.3, 5.6):
            await returning.stop()
            await trio.sleep(down_s)
            returning.launch()
            await trio.sleep(0.05)
            assert all(node.mode.peers.is_up(returning.name) for node in others)
            await returning.settled()


async def test_a_refused_upload_does_not_hold_up_a_stop(clock):
    async with standalone_api(clock) as (_, node), connected(node.node.http) as stream:
        await stream.send_all(b"POST /x HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\n")
        assert (await reply_on(stream)).status == 404
        with trio.fail_after(1.1):
            await node.stop()


@everywhere
@PARSERS
async def test_an_upload_that_has_stalled_earlier_does_not_hold_up_a_stop(clock, start, newline):
    async with start(clock) as (_, world), connected(first(world).node.http) as stream:
        await stream.send_all(request("events", payload="x").replace(b"\r\n", newline)[:-5])
        await trio.sleep(1)
        assert await time_to_stop(first(world)) < 0.3
        assert (await reply_on(stream)).status == 503


@everywhere
@PARSERS
@pytest.mark.parametrize(("pause_s", "status"), [(0.8, 200), (60, 503)])
async def test_a_stop_ends_an_upload_only_if_it_stalls(clock, start, newline, pause_s, status):
    async def drip():
        for byte in data[-5:]:
            await trio.sleep(pause_s)
            await stream.send_all(bytes([byte]))

    data = request("events", payload="x", after="1h").replace(b"\r\n", newline)
    async with start(clock) as (api, world):
        machine = first(world)
        await trio.sleep(2)
        async with connected(machine.node.http) as stream, trio.open_nursery() as nursery:
            await stream.send_all(data[:-5])
            nursery.start_soon(drip)
            await trio.sleep(0.01)
            assert await time_to_stop(machine) == pytest.approx(4 if status == 200 else 1, abs=0.3)
            assert (await reply_on(stream)).status == status
            nursery.cancel_scope.cancel()
        machine.launch()
        await machine.settled()
        assert len(await api.pages("/topics/t/events")) == (status == 200)
