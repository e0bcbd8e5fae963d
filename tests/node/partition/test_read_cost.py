"""Reading an event costs about its own size, off the event loop, whichever reader asks for it."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from chronosdb.node.partition.index.indexer import Indexer
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict
from tests.node.partition.support import restart
from tests.node.transactions.support import partition_of
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event
from tests.support.reads import Reads

EVENTS = 4000
PAYLOAD_BYTES = 256
DUE_MS = START_MS + 20_000
#: The log is about ten times the cache, in several segments.
SMALL = {"record_cache_bytes": 128 * 1024, "segment_bytes": 512 * 1024}


def scattered(count=EVENTS, span_ms=4000):
    rng = Random(1)
    return [
        event(
            rng.randbytes(8).hex(),
            DUE_MS + rng.randrange(span_ms),
            rng.randbytes(PAYLOAD_BYTES),
            key=b"%d" % (i % 100),
        )
        for i in range(count)
    ]


def in_due_order(rows):
    return [row.payload for row in sorted(rows, key=lambda row: row.due_ms)]


def index_files(node):
    return [path for path in node.disk.files() if path.endswith(".events")]


@asynccontextmanager
async def cold(clock, rows, batch=250, **settings):
    """Yield a node that has stored `rows` and has none of them in memory."""
    async with topic_broker(clock, **(SMALL | settings)) as (node, client):
        for start in range(0, len(rows), batch):
            await client.publish(*rows[start : start + batch])
        await node.wait(2000)
        await restart(node, client)
        yield node, client


def assert_cheap(reads, events, factor=2):
    assert 0 < reads.nbytes <= factor * events * PAYLOAD_BYTES


@pytest.mark.long
@pytest.mark.parametrize(("count", "batch"), [(EVENTS, 250), (1000, 1)])
async def test_a_new_group(clock, monkeypatch, count, batch):
    rows = scattered(count)
    async with cold(clock, rows, batch) as (node, client):
        await node.advance(30_000)
        await restart(node, client)
        await client.subscribe(credit=0, group="opens")
        reads = Reads(monkeypatch)
        await client.subscribe(credit=count)
        assert [e.payload for e in await client.events(count)] == in_due_order(rows)
        assert_cheap(reads, count)
        assert reads.calls < count / 5
        assert reads.on_loop == 0


@pytest.mark.long
async def test_a_log_without_an_index_gets_one(clock, monkeypatch):
    rows = scattered()
    async with cold(clock, rows) as (node, client):
        await node.stop()
        for path in index_files(node):
            node.disk.unlink(path)
        await node.start()
        await node.wait(2000)
        await node.advance(30_000)
        await client.reconnect()
        reads = Reads(monkeypatch)
        await client.subscribe(credit=EVENTS)
        assert [e.payload for e in await client.events(EVENTS)] == in_due_order(rows)
        assert_cheap(reads, EVENTS)


@pytest.mark.long
async def test_events_are_read_before_they_are_due(clock, monkeypatch):
    rows = scattered(1000, span_ms=100)
    async with cold(clock, rows, record_cache_bytes=4 << 20) as (node, client):
        await client.subscribe(credit=EVENTS)
        await node.wait(DUE_MS - 5000 - node.now_ms)
        reads = Reads(monkeypatch)
        await node.wait(4999)
        assert_cheap(reads, len(rows))
        with node.threads.held("read"):
            got = await client.events(len(rows))
        assert [e.payload for e in got] == in_due_order(rows)


@pytest.mark.long
async def test_backlogs_without_an_index_are_scanned_one_at_a_time(clock, monkeypatch):
    topics = ["t", "u", "v"]
    monkeypatch.setattr(Indexer, "run", staticmethod(trio.sleep_forever))
    async with topic_broker(clock) as (node, client):
        for topic in topics:
            await client.create_topic(topic)
            await client.publish(*scattered(), topic=topic)
        await node.advance(30_000)
        await restart(node, client)
        threads = partition_of(node, "t").events.resources.threads
        free = threads.value
        with node.threads.held("read"):
            for topic in topics:
                await client.subscribe(topic=topic, credit=1000)
            await node.wait(100)
            assert free - threads.value == 1
        assert len(await client.events(3000)) == 3000


@pytest.mark.long
async def test_a_stalled_read_delays_no_other_topic(clock):
    async with cold(clock, scattered(1000)) as (node, client):
        await node.advance(30_000)
        await client.create_topic("other")
        with node.threads.held("read"):
            await client.subscribe()
            await client.subscribe(topic="other")
            await client.publish(event("prompt"), topic="other")
            assert [e.message_id for e in await client.drain(10)] == ["prompt"]
        assert await client.drain(10)


@pytest.mark.long
@pytest.mark.parametrize("attempts", [1, 2], ids=["dead letter", "retry"])
async def test_failed_deliveries(clock, monkeypatch, attempts):
    async with cold(clock, scattered(), max_attempts=attempts) as (node, client):
        await node.advance(30_000)
        await client.subscribe(credit=2 * EVENTS)
        failed = (await client.events(EVENTS))[::40]
        await client.subscribe(topic="t.dlq", credit=EVENTS)
        reads = Reads(monkeypatch)
        for delivery in failed:
            await client.nack(delivery, delay_ms=0)
        assert [e.payload for e in await client.events(len(failed))] == [e.payload for e in failed]
        assert_cheap(reads, len(failed), factor=5)


@pytest.mark.long
@pytest.mark.parametrize("by", ["scheduled", "fired", "offset"])
async def test_replay(clock, monkeypatch, by):
    rows = scattered()
    async with cold(clock, rows) as (node, _):
        await node.advance(30_000)
        async with node.library() as db:
            reads = Reads(monkeypatch)
            got = [e.payload async for e in db.replay("t", by=by)]
        assert got == ([row.payload for row in rows] if by == "offset" else in_due_order(rows))
        assert_cheap(reads, EVENTS)


@pytest.mark.long
async def test_listing_pending_events(clock, monkeypatch):
    rows = scattered()
    async with cold(clock, rows) as (node, _), node.library() as db:
        reads = Reads(monkeypatch)
        got = [e.payload async for e in db.pending("t", end=DUE_MS + 200)]
        assert got == in_due_order([row for row in rows if row.due_ms < DUE_MS + 200])
        assert_cheap(reads, len(got))
        assert reads.on_loop == 0


@pytest.mark.long
async def test_counting_by_key(clock, monkeypatch):
    async with cold(clock, scattered()) as (node, _), node.library() as db:
        reads = Reads(monkeypatch)
        assert await db.count_pending("t", key=b"7") == EVENTS // 100
        assert_cheap(reads, EVENTS)
        assert reads.on_loop == 0


@pytest.mark.long
async def test_get_duplicate_and_reschedule(clock, monkeypatch):
    rows = scattered()
    async with cold(clock, rows) as (node, client), node.library() as db:
        reads = Reads(monkeypatch)
        some = rows[::100]
        assert all((await client.publish(*some)).duplicates)
        for row in some:
            assert (await db.get("t", row.message_id.decode())).payload == row.payload
            changed = await client.call(m.Change, "t", 0, row.message_id, DUE_MS)
            assert changed.outcome == "rescheduled"
        assert_cheap(reads, 3 * len(some))
        assert reads.on_loop == 0


async def test_a_conflict_with_an_event_on_disk(clock):
    rows = scattered(500)
    async with cold(clock, rows) as (_, client):
        with pytest.raises(Conflict, match=rows[7].message_id.decode()):
            await client.publish(rows[400], rows[7]._replace(payload=b"other"))


async def test_a_write_that_waited_for_a_read_has_the_time_after_it(clock):
    rows = scattered(500)
    async with cold(clock, rows) as (node, client):
        with node.threads.held("read"):
            request = await client.publish_later(rows[0], event("new"))
            await node.wait(500)
            released_ms = node.now_ms
        await client.reply(request)
        assert (await client.get("new")).published_ms >= released_ms


async def test_more_cold_duplicates_than_one_write_group_reads_for(clock):
    rows = scattered(500)
    async with cold(clock, rows) as (node, client):
        with node.threads.held("read"):
            requests = [await client.publish_later(row) for row in rows[:50]]
            await node.wait(1)
        assert [(await client.reply(r)).first_offset for r in requests] == list(range(50))


@pytest.mark.long
async def test_events_that_retention_has_rewritten(clock, monkeypatch):
    rows = [row._replace(due_ms=row.due_ms + 3_600_000) for row in scattered()]
    async with cold(clock, rows, retention_ms=50_000, dedup_window_ms=1000) as (node, client):
        await node.wait(80_000)
        assert not any(f"/{0:020}" in path for path in index_files(node))
        await client.reconnect()
        async with node.library() as db:
            reads = Reads(monkeypatch)
            assert [e.payload async for e in db.pending("t")] == in_due_order(rows)
        assert_cheap(reads, EVENTS)


async def test_a_corrupt_index_file_is_rebuilt(clock, caplog):
    rows = scattered(1000)
    async with cold(clock, rows) as (node, _), node.library() as db:
        [path] = index_files(node)
        intact = node.disk.read_file(path)
        node.disk.flip_bit(path, len(intact) - 1)
        assert [e.payload async for e in db.pending("t")] == in_due_order(rows)
        assert "will be rebuilt" in caplog.text
        await node.wait(2000)
        [path] = index_files(node)
        assert node.disk.read_file(path)[-1000:] == intact[-1000:]


@pytest.mark.long
async def test_the_index_gives_way_on_a_full_disk(clock):
    rows = scattered()
    async with cold(clock, rows, disk_reserve_bytes=1 << 20) as (node, client):
        node.disk.capacity = node.disk.used_bytes + (2 << 20)
        await client.publish(event("large", DUE_MS + 5000, bytes(100_000)))
        await node.wait(1000)
        assert index_files(node) == []
        async with node.library() as db:
            got = [e.payload async for e in db.pending("t", end=DUE_MS + 5000)]
        assert got == in_due_order(rows)
