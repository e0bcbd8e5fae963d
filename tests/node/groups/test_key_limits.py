"""Limits per key on real nodes. `tests/spec` has their rules together with other features."""

import pytest
import trio

from chronosdb.client import Conflict, Event, InvalidArgument
from chronosdb.client.cli.outcomes import summary
from chronosdb.sched import key_lines
from tests.node.groups.support import ids, publish
from tests.support.in_process import START_MS, topic_broker
from tests.support.webhooks import URL, hooked


async def limit(db, **limits):
    await db.create_group("t", "g", mode="fair")
    return await db.update_group("t", "g", **limits)


@pytest.mark.parametrize("mode", ["shared", "ordered", "keyed"])
async def test_other_modes_refuse_the_limits(clock, mode):
    async with topic_broker(clock) as (node, _), node.library() as db:
        await db.create_group("t", "g", mode=mode)
        with pytest.raises(Conflict, match=f"is {mode}, and only a fair group"):
            await db.update_group("t", "g", key_rate=1)


async def test_a_group_and_a_story_say_what_waits_until_the_limit_is_removed(clock):
    async with topic_broker(clock) as (node, client), node.library() as db:
        assert (await limit(db, key_concurrency=1)).key_concurrency == 1
        await publish(client, "a0", "a1", "b0")
        await client.subscribe(mode="fair")
        assert ids(await client.drain(100)) == ["a0", "b0"]
        assert (await db.group("t", "g")).partitions[0].limited_keys == 1
        assert summary((await db.story("t", "a1")).of("g")) == "waiting, waits for its key's limit"
        await limit(db, key_concurrency=None)
        assert ids(await client.drain(100)) == ["a1"]


@pytest.mark.long
async def test_evicted_events_are_read_from_disk_and_keep_their_order_and_rate(clock, monkeypatch):
    monkeypatch.setattr(key_lines, "LINE_MAX", 8)
    async with topic_broker(clock, record_cache_bytes=0) as (node, client), node.library() as db:
        await limit(db, key_rate=5)
        names = [f"{key}{n}" for n in range(50) for key in "ab"]
        await publish(client, *names)
        await client.subscribe(mode="fair")
        await trio.sleep(5.05)
        first = ids(await client.drain(1))
        await trio.sleep(5)
        assert len(first) == 52
        assert (
            sorted(first + ids(await client.drain(1)), key=lambda one: one[0])
            == names[::2] + names[1::2]
        )


async def test_expired_events_use_none_of_the_rate(clock):
    async with topic_broker(clock) as (node, client), node.library() as db:
        await limit(db, key_rate=0.001)
        stale = Event(payload=b"", key=b"a", schedule_ts=START_MS - 9, expires_ts=START_MS - 1)
        await db.publish_many("t", [stale] * 100)
        await publish(client, "a0", "a1")
        await client.subscribe(mode="fair")
        assert ids(await client.drain(1000)) == ["a0"]


async def test_a_webhook_keeps_the_rate_of_each_key(clock):
    async with hooked(clock) as (_, db, net):
        made = await db.webhooks.create(
            "t", "g", URL, mode="fair", key_rate=0.01, key_concurrency=2
        )
        assert made.webhook.key_rate == 0.01
        assert made.webhook.key_concurrency == 2
        await db.publish_many("t", [Event(payload=key, key=key) for key in (b"a", b"a", b"b")])
        await trio.sleep(5)
        assert sorted(call.body for call in net.receiver.calls) == [b"a", b"b"]
        assert (await db.webhooks.update("t", "g", key_rate=0)).key_rate is None
        await trio.sleep(5)
        assert len(net.receiver.calls) == 3


async def test_a_webhook_of_another_mode_refuses_the_limits_and_leaves_no_group(clock):
    async with hooked(clock) as (_, db, _):
        with pytest.raises(InvalidArgument, match="needs the mode 'fair'"):
            await db.webhooks.create("t", "g", URL, key_concurrency=1)
        assert await db.groups("t") == []
