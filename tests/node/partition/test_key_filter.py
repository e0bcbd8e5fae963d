"""A call by key costs what that key holds, and still finds all of it (I40)."""

from random import Random

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.views import key_index
from chronosdb.node.partition.views.key_filter import KeyFilter
from chronosdb.wire import Row, encode_batch, partition_for
from chronosdb.wire import messages as m
from tests.node.partition.support import FAR_MS, HOW, NODE, reopen, state
from tests.support.http_api import Api
from tests.support.in_process import START_MS, broker
from tests.support.secured import ADMIN_TOKEN, require_login


@pytest.fixture
def calls(monkeypatch):
    """Collect the arguments of a method of `Fetcher` from now on."""

    def watch(name):
        seen = []
        method = getattr(Fetcher, name)
        monkeypatch.setattr(Fetcher, name, lambda *args: seen.append(args) or method(*args))
        return seen

    return watch


async def fill(db, topic, keys, due_ms=FAR_MS, payload=b""):
    events = [Event(payload=payload, key=f"k{n}", schedule_ts=due_ms) for n in keys]
    for at in range(0, len(events), 50):
        await db.publish_many(topic, events[at : at + 50])


async def build_filters(db, topic):
    await db.count_pending(topic, key="nobody")
    await trio.sleep(10)


@pytest.mark.parametrize("step", [1, 1000])
def test_a_full_filter_has_its_hashes_and_few_others(step):
    hashes = [0, 2**32 - 1, *Random(0).sample(range(2**32), 7998)]
    full = KeyFilter(2000)
    for at in range(0, 4000, step):
        full.add(hashes[at : at + step])
    assert not any(map(full.lacks, hashes))
    full.is_complete = True
    assert not any(map(full.lacks, hashes[:4000]))
    assert sum(map(full.lacks, hashes[4000:])) > 3800


async def test_a_partition_without_the_key_needs_no_thread_and_no_commit(node, db, calls):
    await build_filters(db, "t")
    await fill(db, "t", range(20), None)
    await trio.sleep(1)
    reads = calls("in_thread")
    lsn = state(node).applied_lsn
    assert await db.count_pending("t", key="other") == 0
    assert [one async for one in db.pending("t", key="other")] == []
    assert await db.cancel_where("t", key="other", running=True) == 0
    assert not reads
    assert state(node).applied_lsn == lsn


@pytest.mark.long
@HOW
async def test_a_filter_has_the_keys_from_before_during_and_after_its_build(
    clock, monkeypatch, how
):
    monkeypatch.setattr(key_index, "_STEP_ROWS", 7)
    async with broker(clock, **NODE) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await fill(db, "t", range(2000))
        await trio.sleep(10)
        await reopen(node, how)
        keys = state(node).keys
        async with node.library() as db:
            await db.count_pending("t", key="nobody")
            for n in range(2000, 2100):
                await fill(db, "t", [n])
                await trio.sleep(0.2 if keys.filter is None else 0)
        await trio.sleep(10)
        assert keys.lacks(b"nobody")
        assert not any(keys.lacks(b"k%d" % n) for n in range(2100))


@pytest.mark.long
async def test_an_outgrown_filter_is_replaced(node, db):
    await build_filters(db, "t")
    await fill(db, "t", range(8000))
    await build_filters(db, "t")
    assert sum(state(node).keys.lacks(b"x%d" % n) for n in range(100)) > 95


@pytest.mark.long
async def test_only_the_partitions_with_the_key_are_asked(nodes, calls):
    topic = await nodes.topic("t", 12)
    async with nodes.library() as db:
        await fill(db, "t", range(50))
        await build_filters(db, "t")
        elsewhere = (partition_for(b"k7", b"", 12) + 1) % 12
        batch = memoryview(encode_batch([Row(b"placed", FAR_MS, b"k7", b"", b"")]))
        await db._cluster.call(m.Publish(0, "t", elsewhere, batch))
        searches = calls("with_key")
        assert await db.count_pending("t", key="k7") == 2
        assert len(searches) == 2
        assert len([one async for one in db.pending("t", key="k7")]) == 2
        await nodes[topic.leaders[elsewhere]].kill()
        assert await db.cancel_where("t", key="k7") == 2


@pytest.mark.long
async def test_http_asks_only_the_partitions_with_the_key(node, db, calls):
    await db.create_topic("wide", 12)
    await fill(db, "wide", range(50))
    await build_filters(db, "wide")
    elsewhere = (partition_for(b"k7", b"", 12) + 1) % 12
    batch = memoryview(encode_batch([Row(b"placed", FAR_MS, b"k7", b"", b"")]))
    await db._cluster.call(m.Publish(0, "wide", elsewhere, batch))
    api = Api(node)
    searches = calls("with_key")
    assert (await api.get("/topics/wide/count", key="k7"))["count"] == 2
    assert len(searches) == 2
    assert len(await api.pages("/topics/wide/events", key="k7", limit=1)) == 2
    assert (await api.post("/topics/wide/reschedule", key="k7", after="1d"))["count"] == 2
    assert (await api.post("/topics/wide/cancel", key="k7", queued=True))["count"] == 2
    assert len({search[0] for search in searches}) == 2


@pytest.mark.parametrize(("grant", "absent"), [("read:t", [0]), ("publish:t", [])])
async def test_only_those_who_may_search_learn_where_a_key_is(clock, grant, absent):
    async with broker(clock, start=False) as node:
        require_login(node)
        await node.start()
        async with node.library(token=ADMIN_TOKEN) as db:
            await db.create_topic("t")
            await build_filters(db, "t")
            user = await db.auth.create_user("u", [grant])
        async with node.library(token=user.token) as db:
            assert (await db._cluster.call(m.LocateKey(0, "t", b"k", 1))).absent == absent


@pytest.mark.long
async def test_keys_are_found_after_a_split(db):
    await db.create_topic("wide", 6)
    await fill(db, "wide", range(20))
    await build_filters(db, "wide")
    await db.split_topic("wide", 12)
    await build_filters(db, "wide")
    assert [await db.count_pending("wide", key=f"k{n}") for n in range(20)] == [1] * 20


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({"queued": True}, 3),
        ({"queued": True, "start": START_MS - 500, "end": START_MS}, 1),
        ({"retries": True}, 4),
        ({"running": True}, 5),
    ],
)
async def test_a_withdrawal_reads_only_the_events_of_its_key(db, calls, options, count):
    await fill(db, "t", [7, 7, 7, *range(2000)], START_MS - 1000)
    await fill(db, "t", range(2000), START_MS - 500)
    await fill(db, "t", [7])
    async with db.consume("t", group="g", mode="shared", credits=1) as events:
        await (await anext(events)).ack()
        await (await anext(events)).nack(3600)
        await anext(events)
        reads = calls("pages")
        assert await db.cancel_where("t", key="k7", dry_run=True, **options) == count
        assert await db.cancel_where("t", key="k7", **options) == count
        assert await db.cancel_where("t", key="k7", **options) == 0
        assert sum(len(args[1]) for args in reads) < 50


@pytest.mark.long
async def test_a_listing_by_key_reads_large_events_a_few_times(db, calls):
    await fill(db, "t", [7] * 400, payload=bytes(100_000))
    visits = calls("visit")
    assert len([one async for one in db.pending("t", key="k7")]) == 400
    assert sum(len(args[1]) for args in visits) < 900
