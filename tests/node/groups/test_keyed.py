"""Keyed groups: keys run in parallel across members, and each key in order."""

from collections import defaultdict
from contextlib import suppress
from itertools import groupby

import pytest
import trio

from chronosdb.client import ChronosError, Event
from tests.node.groups.support import ids, publish
from tests.support.in_cluster import cluster
from tests.support.in_process import topic_broker


async def test_a_retry_blocks_only_its_key_even_after_a_crash(node, client):
    await publish(client, "a1", "a2", "b1", "b2")
    await client.subscribe(mode="keyed")
    a1, b1 = await client.drain(100)
    await client.nack(a1, delay_ms=5000)
    await client.ack(b1)
    assert ids(await client.drain(100)) == ["b2"]
    await node.crash()
    await node.start()
    later = await node.connect()
    await later.subscribe(mode="keyed")
    assert ids(await later.drain(100)) == ["b2"]
    [again] = await later.drain(6000)
    assert again.message_id == "a1"
    assert again.attempt == 2
    await later.ack(again)
    assert ids(await later.drain(100)) == ["a2"]


async def test_a_dead_letter_frees_its_key_and_is_retried_behind_it(clock):
    async with topic_broker(clock, topic={"max_attempts": 1}) as (node, client):
        await publish(client, "a1", "a2")
        await client.subscribe(mode="keyed")
        await client.nack(*await client.drain(100))
        [a2] = await client.drain(1000)
        async with node.library() as db:
            await db.dlq.retry("t")
        assert await client.drain(100) == []
        await client.ack(a2)
        assert ids(await client.drain(100)) == ["a1"]


async def test_a_late_ack_waits_for_the_member_that_has_the_redelivery(clock):
    async with topic_broker(clock, topic={"ack_timeout_ms": 5000}) as (node, slow):
        await publish(slow, "a1", "a2")
        await slow.subscribe(mode="keyed", credit=1)
        [first] = await slow.drain(100)
        other = await node.connect()
        await other.subscribe(mode="keyed")
        [second] = await other.drain(8000)
        await slow.ack(first)
        assert await slow.drain(100) + await other.drain(100) == []
        await other.ack(second)
        assert ids(await slow.drain(100) + await other.drain(100)) == ["a2"]


async def test_a_group_stays_keyed_after_a_reset(client, db):
    await publish(client, "a1", "a2")
    await client.subscribe(mode="keyed")
    await client.drain(100)
    await db.reset_group("t", "g", to="earliest", force=True)
    assert ids(await client.drain(100)) == ["a1"]


@pytest.mark.parametrize("cache", [0, 64 << 20])
async def test_other_keys_pass_the_backlog_of_a_blocked_key(clock, cache):
    async with topic_broker(clock, record_cache_bytes=cache) as (_, client):
        await publish(client, *(f"a{i}" for i in range(5000)), "b1")
        await client.subscribe(mode="keyed")
        assert ids(await client.drain(100)) == ["a0", "b1"]


@pytest.mark.long
async def test_members_share_a_partition_in_key_order_through_failures_and_a_failover(clock):
    handled = defaultdict(list)
    members = set()

    async def work(name: str) -> None:
        async with (
            nodes.library(name) as own,
            own.consume("t", group="g", mode="keyed", credits=2) as events,
        ):
            async for one in events:
                with suppress(OSError, ChronosError):
                    async with one:
                        await trio.sleep(0.05)
                        if one.offset % 7 == 0 and one.attempt == 1:
                            raise OSError
                        handled[one.key].append(one.payload[0])
                        members.add(name)

    async with cluster(clock) as nodes, nodes.library() as db, trio.open_nursery() as nursery:
        topic = await nodes.topic(partitions=1, backoff_ms=100)
        steps = [Event(payload=bytes([i]), key=b"%d" % k) for i in range(10) for k in range(6)]
        await db.publish_many("t", steps)
        for name in "xyz":
            nursery.start_soon(work, name)
        await trio.sleep(0.52)
        assert 0 < sum(map(len, handled.values())) < len(steps)
        await nodes[topic.leaders[0]].kill()
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    assert [[i for i, _ in groupby(seen)] for seen in handled.values()] == [[*range(10)]] * 6
    assert len(members) == 3
