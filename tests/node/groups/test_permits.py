"""Starts under a `key_rate` that need no claim."""

from collections import Counter
from itertools import pairwise

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.partition.delivering.group import Group
from tests.node.groups.support import count_starts, freezable, limited


@pytest.fixture
def calls(monkeypatch):
    """Count the claims that the node gets."""
    counts = Counter()
    claim = Group.claim

    def counted(*args):
        counts["claims"] += 1
        return claim(*args)

    monkeypatch.setattr(Group, "claim", counted)
    return counts


def events_of(keys):
    return [Event(payload=b"", key=str(key)) for key in keys]


def deliveries(node):
    return next(one for one in node.partitions() if one.id.topic == "t").deliveries


@pytest.mark.long
@pytest.mark.parametrize(("keys", "rate"), [(100, 5), (2, 10_000)])
async def test_keys_that_are_far_from_their_rate_need_no_claims(db, calls, keys, rate):
    await limited(db, key_rate=rate)
    await db.publish_many("t", events_of(n % keys for n in range(100)))
    assert await count_starts(db) == 100
    assert calls["claims"] == 0


async def test_one_claim_renews_the_permits_of_a_whole_buffer(db, calls):
    await limited(db, key_rate=5)
    await db.publish_many("t", events_of(range(50)))
    async with db.consume("t", group="g", mode="fair") as events:
        await trio.sleep(1)
        for _ in range(50):
            await anext(events)
    assert calls["claims"] == 1


async def test_a_key_at_its_rate_reaches_that_rate_with_long_jobs(db):
    await limited(db, key_rate=4)
    await db.publish_many("t", events_of("aaaa"))
    async with db.consume("t", group="g", mode="fair") as events:
        starts_s = [await anext(events) and trio.current_time() for _ in range(4)]
    gaps_s = [later - earlier for earlier, later in pairwise(starts_s)]
    assert gaps_s == pytest.approx([0.25] * 3, abs=0.005)


async def test_a_prefetched_event_that_never_starts_uses_none_of_the_rate(db):
    await limited(db, key_rate=0.01)
    await db.publish_many("t", events_of("aa"))
    async with db.consume("t", group="g", mode="fair") as events:
        await trio.sleep(0.05)
        [event] = await events.poll(reserve=True)
        await event.ack()
        assert await events.receive(1) is not None


@pytest.mark.parametrize("then", ["nothing", "restart", "eviction"])
async def test_a_start_counts_although_its_consumer_freezes_before_it_reports(node, db, then):
    started = trio.Event()

    async def consume(own):
        async with own.consume("t", group="g", mode="fair", credits=1) as events:
            await anext(events)
            process.stop()
            started.set()
            await trio.sleep_forever()

    await limited(db, key_rate=0.001)
    async with freezable(node, consume) as process:
        await db.publish_many("t", events_of("aa"))
        await started.wait()
        await trio.sleep(0.01)
        assert deliveries(node).group("g").limiter.permits
        if then == "restart":
            await node.restart()
        elif then == "eviction":
            [member] = (await db.group("t", "g")).members
            await db.evict_member("t", "g", member.member)
        async with db.consume("t", group="g", mode="fair") as events:
            assert await events.receive(200) is None


async def test_a_key_goes_on_without_an_event_that_a_busy_consumer_keeps(db):
    await limited(db, key_rate=0.01, key_concurrency=1)
    await db.publish_many("t", events_of("abab"))
    async with db.consume("t", group="g", mode="fair", credits=2):
        await trio.sleep(0.05)
        async with db.consume("t", group="g", mode="fair") as idle:
            keys = {(await idle.receive(2)).key for _ in range(2)}
    assert keys == {b"a", b"b"}


async def test_a_permit_lapses_after_a_handover(node, db):
    await limited(db, key_rate=0.01)
    await db.publish("t", b"", key=b"a")
    async with db.consume("t", group="g", mode="fair") as events:
        await trio.sleep(0.05)
        deliveries(node).hand_over()
        await trio.sleep(0.2)
        assert not await events.poll()
