"""Waiting retries and dead letters are bounded; at a limit a group pauses, and nothing is lost."""

import pytest

from chronosdb.node.broker.broker import Broker
from chronosdb.node.monitoring.readings import read_topics
from chronosdb.node.partition.delivering import group
from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter, DeadLetterQueue
from chronosdb.wire import partition_for
from tests.node.monitoring.support import samples
from tests.node.partition.support import restart_and_wait
from tests.support.in_process import topic_broker
from tests.support.raw_client import event

KEYS = {partition_for(key, b"", 2): key for key in (b"a", b"b", b"c", b"d")}


BROKERS = []


@pytest.fixture(autouse=True)
def record_brokers(monkeypatch):
    run = Broker.run
    monkeypatch.setattr(
        Broker, "run", lambda self, *a, **k: BROKERS.append(self) or run(self, *a, **k)
    )
    yield
    BROKERS.clear()


async def gauge(node, name):
    return samples(await read_topics(BROKERS[-1], node.now_ms), f"chronosdb_{name}")["t",]


async def fail(client, count, target=0, **how):
    await client.publish(*(event(f"{target}-{n}", key=KEYS[target]) for n in range(count)))
    got = await client.events(count)
    for delivery in got:
        await client.nack(delivery, **how)
    return got


async def stall_target(node, client):
    """Stop partition 0 of the dead-letter topic from answering; return its committer and a reader."""
    await client.create_topic("t.dlq", 2)
    reader = await node.connect()
    await reader.subscribe(topic="t.dlq")
    await reader.get("none", topic="t.dlq")
    await node.wait(100)
    committer = BROKERS[-1].partition("t.dlq", 0)._committer
    committer.pause(True)
    return committer, reader


@pytest.mark.parametrize("crashes", [0, 2])
async def test_first_deliveries_resume_when_retries_come_due(clock, crashes):
    async with topic_broker(clock, max_waiting_deliveries=3) as (node, client):
        await client.subscribe()
        await fail(client, 3, delay_ms=10_000)
        await client.publish(event("next"))
        for _ in range(crashes):
            await restart_and_wait(node, client, "crash")
            await client.subscribe()
        assert await client.drain(1000) == []
        assert await gauge(node, "groups_paused") == 1
        assert [d.attempt for d in await client.events(4)] == [2, 2, 2, 1]
        assert await gauge(node, "groups_paused") == 0


async def test_a_late_ack_resumes_first_deliveries(clock):
    async with topic_broker(clock, max_waiting_deliveries=1) as (_, client):
        await client.subscribe()
        [failed] = await fail(client, 1, delay_ms=3_600_000)
        await client.publish(event("next"))
        assert await client.drain(100) == []
        await client.ack(failed)
        assert (await client.next_event(within_ms=10)).message_id == "next"


@pytest.mark.long
async def test_a_stalled_target_delays_no_other_and_loses_nothing(clock):
    async with topic_broker(clock, max_attempts=1) as (node, client):
        committer, reader = await stall_target(node, client)
        await client.subscribe()
        stalled = await fail(client, 300)
        await fail(client, 1, target=1)
        assert (await reader.next_event(within_ms=10)).partition == 1
        await node.wait(10_000)
        assert await gauge(node, "dead_letters_waiting") == 300
        committer.pause(False)
        letters = await reader.drain(5000)
        assert [d.meta["message_id"] for d in letters] == [d.message_id for d in stalled]
        assert await gauge(node, "group_lag_events") == 0


@pytest.mark.parametrize(("count", "nbytes"), [(5, 10**6), (10**6, 1000)], ids=["count", "bytes"])
async def test_a_group_pauses_until_its_dead_letters_arrive(clock, monkeypatch, count, nbytes):
    monkeypatch.setattr(group, "_LETTER_BYTES_MAX", nbytes)
    async with topic_broker(clock, max_attempts=1, max_waiting_deliveries=count) as (node, client):
        committer, reader = await stall_target(node, client)
        await client.subscribe()
        await fail(client, 5, reason="x" * 200)
        await client.publish(event("next"))
        assert await client.drain(5000) == []
        assert await gauge(node, "groups_paused") == 1
        committer.pause(False)
        assert (await client.next_event(within_ms=2000)).message_id == "next"
        assert len(await reader.drain(1000)) == 5


def test_a_long_queue_of_letters_is_compressed_and_keeps_its_order():
    letters = [DeadLetter("g", 1, n, 5, f"no account {n}") for n in range(10_000)]
    queue = DeadLetterQueue()
    queue.extend(letters)
    assert queue.nbytes < 10 * len(letters)
    queue.put_back(queue.take(7))
    assert [letter for some in iter(lambda: queue.take(100), []) for letter in some] == letters
    assert queue.nbytes == 0
