"""No request leaves a reference cycle, whether it succeeds, fails or is abandoned."""

import ssl
from contextlib import suppress

import httpx
import pytest
import trio

from chronosdb.client import ChronosError, Worker
from chronosdb.node.configuration.config import Address
from tests.node.runtime.cycles import no_cycles
from tests.support.http_api import Api
from tests.support.in_cluster import cluster, unstarted_cluster
from tests.support.in_process import broker
from tests.support.kafka import LISTEN, PORT, RawKafka, produce_fields, record, record_batch
from tests.support.kafka_member import Member
from tests.support.kafka_producer import Producer
from tests.support.one_address import through, visit_node
from tests.support.pki import Pki
from tests.support.secured import ADMIN_TOKEN, require_login, secured_broker, token_of
from tests.support.webhooks import URL, hang, hooked

pytestmark = pytest.mark.long


async def worker(_node, db):
    one = Worker()

    @one.handler("t", group="w")
    async def handle(event):
        assert event.attempt > 1
        one.stop()

    await db.publish("t", b"")
    await one.run(db)


async def replays(node, db):
    for by in ("offset", "fired", "scheduled"):
        for key in ({}, {"key": "k"}):
            assert [one async for one in db.replay("t", by=by, **key)]
            assert await Api(node).pages("/topics/t/replay", by=by, **key)
    with trio.move_on_after(1):
        async for _ in db.replay("t", follow=True):
            pass


async def native_failures(_node, db):
    for call in (
        db.publish("t", b"other", message_id="first", key="k"),
        db.publish("none", b""),
        db.create_topic("t", 9),
        db.group("t", "none"),
        db.reset_group("t", "none", to="earliest"),
        db.schedules.trigger("none"),
        db.split_topic("t", 4),
    ):
        with pytest.raises(ChronosError):
            await call


async def http(node, _db):
    api = Api(node)
    await api.send("POST", "/topics/t/events", json={"payload": "x"})
    pulled = await api.post("/topics/t/groups/h/pull", limit=10, wait="5s")
    receipts = [event["receipt"] for event in pulled["events"]]
    await api.post("/topics/t/groups/h/progress", 204, receipts=receipts, progress=1)
    await api.post("/topics/t/groups/h/report", 204, receipts=receipts[:1], status="failed")
    await api.post("/topics/t/groups/h/ack", 204, receipts=receipts)
    await api.get("/topics/t/replay", by="fired", status="failed")
    late = await api.post("/topics/t/events", payload="x", after="1d")
    await api.get("/topics/t/story", message_id=late["message_id"], wait="1s")
    for path in ("/cluster", "/timeline", "/topics/t/events", "/topics/t/story?message_id=first"):
        await api.get(path)
    with trio.move_on_after(1):
        await api.post("/topics/t/groups/h/pull", wait="20s")


async def http_failures(node, _db):
    api = Api(node)
    conflicting = {"payload": "other", "message_id": "first", "key": "k"}
    await api.post("/topics/t/events", 409, **conflicting)
    await api.post("/topics/t/batch", 409, events=[conflicting, {"payload": "x"}])
    await api.post("/topics/t/batch", 409, events=[conflicting | {"independent": True}] * 2)
    await api.post("/topics/t/batch", 400, events=[{"at": "never"}])
    await api.post("/topics/t/batch", 400, events=[{"acks": "some"}])
    await api.post("/topics/t/events", 400, at="never")
    await api.get("/topics/none/events", 404)
    await api.get("/nowhere", 404)


async def kafka(node, _db):
    """In a cluster, some of these requests go to a node that is not the leader."""
    raw = await RawKafka.connect(node)
    for partition in range(4):
        await raw.produce(record(), partition=partition)
        await raw.produce(batch=b"not a batch", partition=partition)
        await raw.fetch(partition=partition)
    with trio.move_on_after(1):
        await raw.fetch(wait_s=2, min_bytes=10**6)
    await raw.send("produce", 9, **produce_fields(record_batch(record())))
    await raw.send("produce", 9, **produce_fields(b"not a batch", acks=0))
    await raw.stream.aclose()


async def check(node, db, requests):
    await db.create_topic("t", 3)
    await db.publish("t", b"", message_id="first", key="k")
    await requests(node, db)  # The first use may import or build something.
    async with no_cycles():
        for _ in range(2):
            await requests(node, db)


async def kafka_coordinators(node, _db):
    member = await Member.connect(node)
    await member.join()
    await member.sync(member)
    await member.commit(0)
    await member.leave()
    assert await member.heartbeat()
    producer = await Producer.start(node)
    await producer.write(b"v")
    assert not await producer.end()
    for one in (member, producer):
        await one.raw.stream.aclose()


EVERYWHERE = [worker, replays, native_failures, http, http_failures, kafka]


@pytest.mark.parametrize("requests", [*EVERYWHERE, kafka_coordinators])
async def test_on_one_node(clock, requests):
    async with broker(clock, kafka_listen=LISTEN) as node, node.library() as db:
        await check(node, db, requests)


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("requests", EVERYWHERE)
async def test_in_a_cluster(requests):
    async with unstarted_cluster() as nodes:
        for name, node in nodes.nodes.items():
            node.settings["kafka_listen"] = Address(name, PORT)
        await nodes.start()
        await trio.sleep(2)
        async with nodes.library() as db:
            await check(nodes.any, db, requests)


async def relayed(nodes):
    """Relay a connection that is served, one that is refused, and one that breaks."""
    async with through(nodes, "n1") as db:
        await db.create_topic("t", 3)
        for number in range(12):
            await db.publish("t", b"", message_id=str(number))
    with pytest.raises(ChronosError):
        await visit_node(nodes["n1"], "n9")
    client = await visit_node(nodes["n1"], "n2")
    await client.stream.send_all(b"junk")
    await client.stream.aclose()


async def test_relayed_connections(clock):
    async with cluster(clock) as nodes:
        await relayed(nodes)
        async with no_cycles():
            await relayed(nodes)


async def test_users(clock):
    async with secured_broker(clock) as (node, admin):
        await Api(node, token=ADMIN_TOKEN).get("/topics")
        async with no_cycles():
            token = await token_of(admin, "shop", "publish:t")
            await Api(node, token=token).get("/topics/t/events", 403)
            async with node.library(token=token) as db:
                await db.publish("t", b"")
                await admin.auth.delete_user("shop")
                await trio.sleep(2)
                with pytest.raises(ChronosError):
                    await db.publish("t", b"")
            await Api(node, token=token).get("/topics", 401)


@pytest.mark.parametrize(
    "respond", [lambda _: 204, lambda _: 500, lambda _: b"junk\r\n\r\n", hang, None]
)
async def test_webhooks(clock, respond):
    async with hooked(clock) as (_, db, net), no_cycles():
        net.receiver.respond = respond
        if respond is None:
            net.servers.clear()
        await db.webhooks.create("t", "g", URL, timeout="2s")
        await db.publish("t", b"")
        await trio.sleep(10)
        await db.webhooks.delete("t", "g")
        assert net.dialled


async def visit(address, trust):
    """Make requests over real sockets: good ones, half of one, and a broken handshake."""
    for scheme, http1 in (("https", True), ("http", True), ("http", False)):
        options = {"verify": trust, "http1": http1, "http2": not http1, "trust_env": False}
        async with httpx.AsyncClient(base_url=f"{scheme}://{address}", **options) as client:
            for path in ("/api/v1/topics", "/metrics"):
                response = await client.get(
                    path, headers={"authorization": f"Bearer {ADMIN_TOKEN}"}
                )
                response.raise_for_status()
    host, port = address.split(":")
    half = b"POST /api/v1/topics/t/events HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\n{"
    for data in (half, b"\x16\x03\x01\x00\x02no"):
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(data)
            await stream.send_eof()
            with suppress(trio.BrokenResourceError):
                async for _ in stream:
                    pass


async def test_http_connections_and_tls(tmp_path):
    pki = Pki(tmp_path)
    trust = ssl.create_default_context(cafile=pki.ca)
    settings = pki.settings | {"http": Address("127.0.0.1", 0), "tls_allow_plaintext": True}
    async with broker(None, start=False, **settings) as node:
        require_login(node)
        await node.start()
        address = node.http_address.rpartition("/")[2]
        await visit(address, trust)
        async with no_cycles(settle_s=0):
            await visit(address, trust)
