"""Helpers that consume, fail, withdraw and erase events, and tell what became of them."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from chronosdb.client import ChronosError, Event
from chronosdb.wire import Row
from tests.support.cluster_consumer import ClusterConsumer
from tests.support.in_cluster import Cluster, cluster
from tests.support.in_process import topic_broker
from tests.support.raw_client import Delivery, RawClient

ONCE = {"max_attempts": 1, "backoff_ms": 0, "backoff_max_ms": 0}
CANARY = b"canary@example.org"


async def letters(nodes: Cluster, ms: float = 3000) -> list[Delivery]:
    """Return what a new group receives from the dead-letter topic."""
    number = trio.current_time()
    reader = ClusterConsumer(
        "reader", f"dead{number}", {n.name: await n.connect() for n in nodes.running}
    )
    for node, client in reader.clients.items():
        reader.subscriptions[node] = await client.subscribe(
            reader.group, topic="t.dlq", member="reader"
        )
    got = await reader.drain(ms)
    await reader.vanish()
    return got


async def fail(client: RawClient, *rows: Row, group: str = "g", reason: str = "bad") -> None:
    """Publish events and have a group nack them."""
    await client.publish(*rows)
    await fail_at(client, len(rows), group=group, reason=reason)


async def fail_at(client: RawClient, n: int, *, group: str = "g", reason: str = "bad") -> None:
    """Subscribe, nack the next `n` events, and unsubscribe."""
    number = await client.subscribe(group)
    for delivery in await client.events(n):
        await client.nack(delivery, reason=reason)
    await client.drain(1000)  # Let them reach the dead-letter topic.
    await client.unsubscribe(number)


def holders(*nodes, data=CANARY):
    """List the files that hold `data`."""
    return [p for node in nodes for p in node.disk.files() if data in node.disk.read_file(p)]


async def finished(db):
    with trio.fail_after(200):
        while True:
            with suppress(ChronosError):
                if (await db.erasure_status("t")).done:
                    return
            await trio.sleep(1)


@asynccontextmanager
async def on_one_node(clock, **settings):
    async with topic_broker(clock, partitions=2, topic=settings) as (node, _), node.library() as db:
        yield db


@asynccontextmanager
async def on_a_cluster(clock, **settings):
    async with cluster(clock) as nodes:
        await nodes.topic(**settings)
        async with nodes.library() as db:
            yield db


anywhere = pytest.mark.parametrize(
    "start", [on_one_node, pytest.param(on_a_cluster, marks=pytest.mark.soak)]
)


def consume(db, group="g", **options):
    return db.consume("t", group=group, **{"mode": "shared"} | options)


async def states(db, message_id="a"):
    return {one.group: one.state for one in (await db.story("t", message_id)).groups}


async def outcome(db, message_id="a"):
    return (await db.story("t", message_id)).of("g")


def render(order):
    return order["template"]


def key_error():
    try:
        render({})
    except KeyError as error:
        return error


async def queue_up(db, names="abc", key="k"):
    await db.publish_many("t", [Event(payload=b"", message_id=name, key=key) for name in names])


async def withdraw(db, name="b"):
    return (await db.cancel("t", name, queued=True)).outcome


async def drain(events):
    names = ""
    while event := await events.receive(2):
        names += event.message_id
        await event.ack()
    return names


async def drained(db, group="g", **options):
    async with consume(db, group, **options) as events:
        return await drain(events)
