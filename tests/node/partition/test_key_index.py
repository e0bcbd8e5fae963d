"""Searches by key read the key's events only, and agree with a scan whatever the index holds."""

from random import Random

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.partition import pending
from chronosdb.node.partition.reading import key_search
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.views import key_index
from tests.node.partition.support import DAY_MS, FAR_MS, HOW, NODE, SHORT, reopen, state
from tests.support.in_process import START_MS, broker

ORDERS = ["offset", "published", "fired", "scheduled"]


def rows(node):
    return [key for key, _ in state(node).keys._store.scan(b"row:", b"row;")]


async def fill(db, count=2000, *, first=0, due_ms=FAR_MS, keys=100):
    events = [
        Event(
            payload=b"x" * 20, message_id=f"e{n}", key=f"k{n % keys}", schedule_ts=due_ms + n % 977
        )
        for n in range(first, first + count)
    ]
    for at in range(0, count, 50):
        await db.publish_many("t", events[at : at + 50])


@pytest.fixture
def reads(monkeypatch):
    """Count the events that are read."""
    counts = []
    pages = Fetcher.pages

    async def counted(self, offsets, *args):
        found = await pages(self, offsets, *args)
        counts.append(sum(page.batch.count for page in found))
        return found

    monkeypatch.setattr(Fetcher, "pages", counted)
    return counts


@pytest.mark.long
@HOW
async def test_a_search_reads_only_the_events_of_its_key(autojump_clock, reads, how):
    async with broker(autojump_clock, **NODE) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await fill(db)
        await trio.sleep(1)
        await reopen(node, how)
        async with node.library() as db:
            reads.clear()
            assert await db.count_pending("t", key="k7") == 20
            assert len([e async for e in db.pending("t", key="k8")]) == 20
            assert len([e async for e in db.replay("t", key="k9")]) == 20
            assert await db.cancel_where("t", key="k7") == 20
            assert await db.count_pending("t", key="k7") == 0
            assert sum(reads) == 100


async def test_a_search_finds_events_that_the_indexer_has_not_reached(autojump_clock):
    async with broker(autojump_clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill(db, 4, keys=2)
        assert not rows(node)
        assert await db.count_pending("t", key="k1") == 2


async def test_a_key_too_frequent_for_the_index_is_listed_by_due_time(autojump_clock, monkeypatch):
    monkeypatch.setattr(key_search, "FOUND_MAX", 2)
    monkeypatch.setattr(pending, "FOUND_MAX", 2)
    async with broker(autojump_clock) as node, node.library() as db:
        await db.create_topic("t")
        for key, after_ms in zip("aabab", (5, 3, 2, 4, 1), strict=True):
            await db.publish("t", b"x", key=key, at=FAR_MS + after_ms)
        assert [event.offset async for event in db.pending("t", key="a")] == [1, 3, 0]


@pytest.mark.long
async def test_events_without_a_key_are_never_read_for_the_index(autojump_clock, monkeypatch):
    monkeypatch.setattr(key_index.KeyIndex, "read", None)
    async with broker(autojump_clock, **NODE) as node:
        for _ in range(2):
            async with node.library() as db:
                await db.create_topic("t")
                for _ in range(40):
                    await db.publish("t", b"x" * 1000, at=FAR_MS)
                await trio.sleep(10)
                assert await db.count_pending("t", key="k") == 0
            await reopen(node, "restart")


@pytest.mark.long
async def test_a_log_from_before_the_index_is_indexed_with_right_answers_meanwhile(
    autojump_clock, reads, monkeypatch
):
    monkeypatch.setattr(key_search, "_BACKLOG_BYTES_MAX", 1000)
    async with broker(autojump_clock, **NODE) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await fill(db)
        store = state(node).keys._store
        await node.stop()
        store.delete_range(b"")
        await node.start()
        async with node.library() as db:
            for expected in (2000, 20):
                reads.clear()
                assert await db.count_pending("t", key="k7") == 20
                assert sum(reads) == expected
                await trio.sleep(10)


@pytest.mark.long
async def test_an_index_that_lost_a_write_is_built_again(autojump_clock):
    async with broker(autojump_clock, **NODE) as node:
        async with node.library() as db:
            await db.create_topic("t")
            store = state(node).keys._store if await db.count_pending("t") == 0 else None
            await fill(db, 1000)
            await trio.sleep(10)
            earlier = [row for row in store.scan() if row[0] != b"progress"]
            await fill(db, 1000, first=1000)
            await trio.sleep(10)
        await node.stop()
        progress = store.get(b"progress")
        store.delete_range(b"")
        store.write([*earlier, (b"progress", progress)])
        await node.start()
        async with node.library() as db:
            assert await db.count_pending("t", key="k7") == 20


async def test_keys_with_the_same_hash_are_told_apart(autojump_clock, monkeypatch):
    monkeypatch.setattr(key_index, "xxh32_intdigest", lambda _key: 7)
    async with broker(autojump_clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill(db, 100, keys=10)
        assert (await db.erase("t", key="k1")).events == 10
        assert await db.cancel_where("t", key="k2") == 10
        assert await db.count_pending("t") == 80


@pytest.mark.long
async def test_retention_deletes_old_entries_and_keeps_carried_events(autojump_clock):
    async with broker(autojump_clock, **NODE) as node, node.library() as db:
        await db.create_topic("t", **SHORT)
        await db.publish("t", b"", message_id="far", key="far", at=FAR_MS)
        sizes = []
        for day in range(16):
            await fill(db, 400, first=400 * day, due_ms=START_MS - 1000)
            await trio.sleep(2)
            await node.advance(DAY_MS)
            await trio.sleep(2)
            sizes.append(len(rows(node)))
        assert max(sizes[8:]) <= max(sizes[:8]) + 2
        assert state(node).index.log.start_offset > 0
        assert [e.message_id async for e in db.pending("t", key="far")] == ["far"]


def shown(events):
    return [(e.message_id, e.offset, e.position, e.schedule_ts, e.fired_ts) for e in events]


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in (1, 2))])
async def test_every_search_by_key_agrees_with_a_scan(autojump_clock, seed):
    rng = Random(seed)
    async with broker(autojump_clock, seed=seed, **NODE) as node, node.library() as db:
        await db.create_topic("t")
        for n in range(150):
            key = rng.choice(["a", "b", None])
            at = node.now_ms + rng.randrange(-500, 6000)
            await db.publish("t", b"x" * 200, message_id=f"e{n}", key=key, at=at)
            if rng.random() < 0.3:
                await db.reschedule("t", f"e{rng.randint(0, n)}", after=rng.random() * 4)
            if rng.random() < 0.1:
                await db.cancel("t", f"e{rng.randint(0, n)}")
            await trio.sleep(0.04)
        autojump_clock.autojump_threshold = float("inf")
        middle = {"start": START_MS + 2000, "end": START_MS + 5000}
        for by in ORDERS:
            for span in ({}, {"start": 40, "end": 100} if by == "offset" else middle):
                scanned = [e async for e in db.replay("t", by=by, **span) if e.key == b"a"]
                assert scanned
                indexed = [e async for e in db.replay("t", by=by, key="a", **span)]
                assert shown(indexed) == shown(scanned), (by, span)
        for span in ({}, {"start": node.now_ms + 500, "end": node.now_ms + 3000}):
            scanned = [e async for e in db.pending("t", **span) if e.key == b"a"]
            assert [e async for e in db.pending("t", key="a", **span)] == scanned
            assert await db.count_pending("t", key="a", **span) == len(scanned) > 0
        autojump_clock.autojump_threshold = 0


@pytest.mark.parametrize("by", ["offset", "fired"])
async def test_a_replay_of_a_key_follows_new_events(autojump_clock, by):
    async with broker(autojump_clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill(db, 4, due_ms=START_MS - 1000, keys=2)
        seen = []
        async for event in db.replay("t", by=by, key="k1", follow=True):
            seen.append(event.message_id)
            if len(seen) == 2:
                await fill(db, 2, first=4, due_ms=START_MS - 1000, keys=2)
            if len(seen) == 3:
                break
        assert seen == ["e1", "e3", "e5"]
