"""Webhooks on three nodes, in virtual time."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from chronosdb.client import Event
from tests.support.http_api import Api
from tests.support.in_cluster import unstarted_cluster
from tests.support.webhooks import ADDRESS, ALLOW, URL, after, hang, internet, letters, publish

pytestmark = pytest.mark.long


@asynccontextmanager
async def hooked_cluster(_clock, seed=0):
    async with internet() as net, unstarted_cluster(seed=seed, **ALLOW) as nodes:
        net.attach(*nodes.nodes.values())
        await nodes.start()
        await trio.sleep(2)
        await nodes.topic("t", 3)
        async with nodes.library(timeout_s=30) as db:
            yield nodes, db, net


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(2))
async def test_every_event_arrives_and_none_early_while_everything_fails(clock, seed):
    rng = Random(seed)
    count = 150
    async with hooked_cluster(clock, seed) as (nodes, db, net):
        receiver = net.receiver
        start_ms = nodes.any.now_ms
        secret = (await db.webhooks.create("t", "g", URL, timeout=2, backoff_max=2)).secret
        due = {f"e{n}": start_ms + rng.randrange(1000, 25_000) for n in range(count)}
        await db.publish_many(
            "t", [Event(payload=b"1", message_id=n, schedule_ts=due[n]) for n in due]
        )

        def flaky(call):
            return rng.choice([after(0.2)] * 12 + [after(0, 500), after(0, 503), hang])(call)

        receiver.respond = flaky
        senders = set()
        for _ in range(3):
            await trio.sleep(3)
            senders.add(name := (await db.webhooks.get("t", "g")).status.node)
            await nodes[name].kill()
            await trio.sleep(3)
            net.servers.clear()
            await receiver.disconnect()
            await nodes[name].start()
            await trio.sleep(1)
            net.servers[ADDRESS] = receiver.serve
        await receiver.until(count, within_s=120)

        assert len(senders) > 1
        assert min(call.at_ms - due[call.id] for call in receiver.calls) >= 0
        assert all(call.is_signed_with(secret) for call in receiver.calls)
        assert len({(call.id, call.headers["webhook-id"]) for call in receiver.calls}) == count
        assert await letters(db) == {}


async def test_one_node_sends_and_every_node_reports_it(clock):
    async with hooked_cluster(clock) as (nodes, db, net):
        net.receiver.respond = after(0.1)
        await publish(db, 40)
        await db.webhooks.create("t", "g", URL, concurrency=3)
        await net.receiver.until(40)
        assert len(net.receiver.calls) == 40
        assert max(call.concurrent for call in net.receiver.calls) == net.receiver.connections == 3
        for node in nodes.running:
            (one,) = (await Api(node).get("/webhooks"))["webhooks"]
            assert one["status"]["delivered"] == 40
        await db.webhooks.delete("t", "g")
        assert await db.groups("t") == []


@pytest.mark.soak
async def test_an_isolated_node_stops_sending(clock):
    async with hooked_cluster(clock) as (nodes, db, net):
        await db.webhooks.create("t", "g", URL)
        name = (await db.webhooks.get("t", "g")).status.node
        await publish(db, 1)
        await net.receiver.until(1)
        nodes.cut_off(name)
        await trio.sleep(5)
        assert not net.receiver.streams
        await publish(db, 9, "later")
        await net.receiver.until(10, within_s=10)
        nodes.hosts.heal()


async def test_a_call_is_made_once_although_its_sender_moves(clock):
    async with hooked_cluster(clock) as (nodes, db, net):
        net.receiver.respond = after(12)
        await db.webhooks.create("t", "g", URL, timeout=20)
        await publish(db, 6)
        await trio.sleep(0.5)
        name = (await db.webhooks.get("t", "g")).status.node
        await db.cluster.transfer(next(one for one in nodes.nodes if one != name), topic="t")
        with trio.fail_after(90):
            while (await db.group("t", "g")).lag:  # noqa: ASYNC110
                await trio.sleep(1)
        assert (await db.webhooks.get("t", "g")).status.node != name
        assert len(net.receiver.calls) == 6


async def begin_calls(nodes, db, net):
    """Begin six calls that take a second, and return the node that makes them."""
    net.receiver.respond = after(1)
    await db.webhooks.create("t", "g", URL)
    await publish(db, 6)
    await trio.sleep(0.5)
    return nodes[(await db.webhooks.get("t", "g")).status.node]


async def test_a_stopping_node_keeps_its_acks_for_a_slow_successor(clock):
    async with hooked_cluster(clock) as (nodes, db, net):
        sender = await begin_calls(nodes, db, net)
        for node in nodes.running:

            async def open_slowly(partition, opened=node.mode.replica_manager.on_opened):
                await trio.sleep(3)
                await opened(partition)

            node.mode.replica_manager.on_opened = open_slowly
        await sender.stop()
        await trio.sleep(60)
        assert len(net.receiver.calls) == 6


async def test_acks_do_not_prolong_the_stop_of_a_node_without_a_cluster(clock):
    async with hooked_cluster(clock) as (nodes, db, net):
        sender = await begin_calls(nodes, db, net)
        for node in nodes.running:
            if node is not sender:
                await node.kill()
        with trio.fail_after(4):
            await sender.stop()


@pytest.mark.parametrize("seed", range(2))
async def test_an_ack_waits_for_a_broken_link(clock, seed):
    async with hooked_cluster(clock, seed) as (nodes, db, net):
        controller = await nodes.raft_leader()
        sender, *others = (await nodes.wait_for_leaders()).leaders
        far = next(name for name in others if name != controller.name)
        net.receiver.respond = after(1)
        await db.webhooks.create("t", "g", URL, backoff=0)
        await publish(db, 6)
        await trio.sleep(0.5)
        nodes.hosts.isolate(sender, [far])
        await trio.sleep(20)
        nodes.hosts.heal()
        await trio.sleep(10)
        assert (await db.group("t", "g")).lag == 0
        assert len(net.receiver.calls) == 6
