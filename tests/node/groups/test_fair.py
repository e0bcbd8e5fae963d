"""Fair groups: keys take turns, and one key may use all members."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.sched import fair, keyed
from chronosdb.wire import messages as m
from tests.node.groups.support import ids, publish
from tests.support.http_api import Api
from tests.support.in_process import topic_broker
from tests.support.raw_client import event


@pytest.mark.parametrize("cache", [0, 64 << 20])
async def test_a_small_key_passes_a_flood_even_after_a_crash(clock, cache):
    async with topic_broker(clock, record_cache_bytes=cache) as (node, client):
        await publish(client, *(f"a{i}" for i in range(5000)), "b0", "b1")
        await node.wait(10)
        await node.crash()
        await node.start()
        later = await node.connect()
        subscription = await later.subscribe(mode="fair", credit=0)
        await node.wait(100)
        await later.post(m.Credit(subscription, 6))
        assert ids(await later.drain(100)) == ["a0", "b0", "a1", "b1", "a2", "a3"]


async def test_a_backlog_on_disk_is_delivered_whole_and_in_turns(clock):
    async with topic_broker(clock, record_cache_bytes=0, segment_bytes=32_768) as (node, client):
        for key in "abc":
            await client.publish(*(event(f"{key}{i}", key=key.encode()) for i in range(300)))
        await node.wait(100)
        subscription = await client.subscribe(mode="fair", credit=0)
        await node.wait(100)
        await client.post(m.Credit(subscription, 900))
        assert ids(await client.drain(100)) == [f"{key}{i}" for i in range(300) for key in "abc"]


async def test_partitions_take_turns_for_a_members_credits(client, db):
    await client.create_topic("two", 2)
    for partition in 0, 1:
        events = (event(f"{partition}-{i}") for i in range(10))
        await client.publish(*events, topic="two", partition=partition)
    async with db.consume("two", group="g", mode="fair", credits=1) as deliveries:
        seen = []
        for _ in range(10):
            async with await anext(deliveries) as one:
                seen.append(one.partition)
    assert 4 <= sum(seen) <= 6


async def test_a_fair_group_retries_and_can_be_pulled(node, client):
    api = Api(node)
    path = "/topics/t/groups/g"
    await publish(client, "a0", "a1", "a2", "b0")
    first = (await api.post(f"{path}/pull", mode="fair", limit=2))["events"]
    assert [one["message_id"] for one in first] == ["a0", "b0"]
    await api.post(f"{path}/nack", 204, receipts=[first[1]["receipt"]], delay=0)
    rest = (await api.post(f"{path}/pull", limit=9))["events"]
    assert [one["message_id"] for one in rest] == ["a1", "b0", "a2"]


@pytest.mark.parametrize("mode", ["keyed", "fair"])
async def test_status_reports_an_exhausted_look_ahead_until_it_has_room(clock, monkeypatch, mode):
    monkeypatch.setattr(keyed, "BLOCKED_MAX", 100)
    monkeypatch.setattr(fair, "KEYS_MAX", 1024)

    async def status():
        await trio.sleep(1.1)
        [row] = (await db.group("t", "g")).partitions
        return row.look_ahead_full, [one.kind for one in (await db.cluster.status()).problems]

    async with topic_broker(clock) as (node, client), node.library() as db:
        await db.publish_many("t", [Event(payload=b"", key=b"%d" % (i % 2)) for i in range(1100)])
        await client.subscribe(mode=mode, credit=1)
        assert await status() == (True, ["look_ahead_full"])
        await db.reset_group("t", "g", to="latest", force=True)
        assert await status() == (False, [])
