"""Webhooks from real node processes to a receiver on loopback."""

import json
import os
import signal
from functools import partial
from random import Random

import pytest
import trio

from chronosdb.client import Event, connect, sync
from tests.process.cluster_nodes import Cluster
from tests.process.harness import NodeProcess, Workers, chronos, free_port, http_get, now_ms
from tests.process.loopback_receiver import loopback_receiver
from tests.support.webhooks import after, hang


def timed(count, span_ms):
    start_ms = now_ms() + 1000
    return [
        Event(payload=b"{}", message_id=f"e{n}", schedule_ts=start_ms + n * span_ms // count)
        for n in range(count)
    ]


def check_calls(receiver, events, secret):
    due = {event.message_id: event.schedule_ts for event in events}
    assert min(call.at_ms - due[call.id] for call in receiver.calls) >= 0
    assert all(call.is_signed_with(secret) for call in receiver.calls)
    assert len({(call.id, call.headers["webhook-id"]) for call in receiver.calls}) == len(events)


async def test_the_command_and_the_blocking_client_manage_a_webhook(tmp_path):
    def rotate_and_publish():
        with sync.connect(node.address) as db:
            secret = db.webhooks.rotate("orders", "billing").secret
            db.publish("orders", json={"id": 7}, after=0.05)
            return secret

    async with loopback_receiver() as receiver:
        http = f"127.0.0.1:{free_port()}"
        options = (*receiver.flags, "--http", http, "--log-level", "debug")
        async with NodeProcess(tmp_path / "data", tmp_path / "log", options) as node:
            await node.start()
            command = partial(chronos, "webhook", node=node)
            flags = ("--url", f"{receiver.origin}/due", "--timeout", "5s", "--json")
            created = json.loads((await command("create", "orders", "billing", *flags)).out)
            secrets = [created["secret"], await trio.to_thread.run_sync(rotate_and_publish)]
            await receiver.until(1, within_s=10)
            assert all(map(receiver.calls[0].is_signed_with, secrets))

            shown = await command("show", "orders", "billing")
            metrics = await http_get(http, "/metrics")
            assert created["timeout_ms"] == 5000
            assert "1 delivered" in shown.out
            assert 'calls_total{group="billing",outcome="delivered",topic="orders"} 1' in metrics[1]
            texts = shown.out + metrics[1] + node.log.read_text()
            assert not any(secret.removeprefix("whsec_") in texts for secret in secrets)


@pytest.mark.soak
async def test_every_event_arrives_while_leaders_are_killed_and_the_receiver_fails(tmp_path):
    rng = Random(0)
    async with loopback_receiver() as receiver:
        cluster = Cluster(tmp_path, (*receiver.flags, "--http", "off"))
        async with cluster.running(), connect(cluster.servers, timeout=30) as db:
            await db.create_topic("t", 6)
            issued = await db.webhooks.create("t", "g", receiver.origin, timeout=1, backoff_max=1)
            await db.publish_many("t", events := timed(600, 10_000))
            mix = [after(0.02)] * 40 + [after(0, 500), after(0, 503), hang]
            receiver.respond = lambda call: mix[rng.randrange(len(mix))](call)  # noqa: PLW0108
            for _ in range(2):
                await trio.sleep(2)
                name = (await cluster.leaders("t"))[0]
                await cluster.kill(name)
                await trio.sleep(2.5)
                receiver.stop()
                await cluster.start(name)
                await receiver.start()
            receiver.respond = after(0.02)
            await receiver.until(len(events), within_s=60)
            check_calls(receiver, events, issued.secret)
            assert [letter async for letter in db.dlq.list("t")] == []


@pytest.mark.soak
async def test_each_worker_process_sends_its_webhooks_and_survives_a_kill(tmp_path):
    async with loopback_receiver() as receiver, Workers(tmp_path) as node:
        node.options += receiver.flags
        await node.start(timeout_s=120)
        async with connect(node.address, timeout=30) as db:
            senders = set()
            secrets = {}
            for topic in "tu":
                await db.create_topic(topic, 4)
                issued = await db.webhooks.create(topic, "g", receiver.origin, backoff_max=0.1)
                senders.add(issued.webhook.status.node)
                secrets[topic] = issued.secret
            assert len(senders) == 2
            events = timed(200, 2000)
            await db.publish_many("t", events[::2])
            await db.publish_many("u", events[1::2])
            await receiver.until(50, within_s=20)
            os.kill(node.pids()["worker-2"], signal.SIGKILL)
            await receiver.until(200, within_s=40)
        assert all(c.is_signed_with(secrets[c.headers["chronos-topic"]]) for c in receiver.calls)
        await node.stop()
