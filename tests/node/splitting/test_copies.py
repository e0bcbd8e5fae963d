"""A split's copies go away by themselves, and nothing else changes by that (I33)."""

from random import Random

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.partition.erasing import copies
from chronosdb.node.splitting import copier
from tests.crash.cleaning_script import CleaningScript
from tests.node.backup.support import source
from tests.node.splitting.support import KEYS, drain, home
from tests.support.in_process import broker
from tests.support.searching import searchable
from tests.support.soak import soak

#: By then, the copies of a small topic are gone.
CLEANED_S = 15
DAY_MS = 86_400_000


def events(prefix, size=100, **options):
    """Return an event for each key, with a payload that cannot be compressed."""
    names = [f"{prefix}-{key}" for key in KEYS]
    return [
        Event(payload=Random(name).randbytes(size), message_id=name, key=key.encode(), **options)
        for name, key in zip(names, KEYS, strict=True)
    ]


def files(node, suffix=""):
    paths = [path for path in node.disk.files() if "/partitions/" in path and path.endswith(suffix)]
    return [node.disk.read_file(path) for path in paths]


def counts(node, texts):
    """Return the different numbers of files that hold one of the `texts`."""
    contents = list(map(searchable, files(node)))
    return {sum(text in content for content in contents) for text in texts}


async def observed(db, published):
    """Return what users can learn about the events."""
    found = [[one async for one in db.pending("t")]]
    found += [(one.position, one.lag) for one in (await db.group("t", "g")).partitions]
    for by in ("offset", "fired", "scheduled"):
        replayed = [one async for one in db.replay("t", by=by)]
        found.append(sorted((one.offset, one.message_id, one.payload) for one in replayed))
    found.append([await db.story("t", one.message_id, key=one.key) for one in published])
    found.append([(one.offset, one.duplicate) for one in await db.publish_many("t", published)])
    return found


@pytest.mark.long
async def test_the_copies_go_and_everything_else_stays(site):
    async with site() as (nodes, db):
        later_ms = nodes[0].now_ms + DAY_MS
        published = events("job") + events("timer", schedule_ts=later_ms)
        await db.publish_many("t", published)
        async with db.consume("t", group="g", mode="shared") as jobs:
            for _ in KEYS:
                job = await jobs.receive(1)
                await (
                    job.nack(3600, reason=f"<{job.message_id}>") if job.offset % 2 else job.ack()
                )
        await db.cancel("t", "timer-k1", key="k1")
        await db.reschedule("t", "timer-k2", key="k2", at=later_ms + 1)
        await db.split_topic("t", 4)
        texts = [one.payload for one in published] + [f"<job-{k}>".encode() for k in KEYS[1::2]]
        before = await observed(db, published)
        assert counts(nodes[0], texts) == {4}
        await trio.sleep(12)
        assert [counts(node, texts) for node in nodes] == [{1}] * len(nodes)
        assert await observed(db, published) == before
        assert (await db.restore_cancelled("t")).restored == 1


@pytest.mark.long
async def test_relayed_effects_are_not_kept_in_each_partition(clock):
    effect = Random(1).randbytes(100)
    async with broker(clock) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await db.create_topic("next")
            await db.publish("t", b"job")
            async with db.consume("t", group="g") as jobs:
                job = await jobs.receive(1)
                async with job.transaction() as transaction:
                    transaction.publish("next", effect)
            await db.split_topic("t", 4)
            assert min(counts(node, [effect])) >= 4
            await trio.sleep(CLEANED_S)
            assert max(counts(node, [effect])) <= 1  # The log of "next" may hold it.
        await node.crash()
        node.views.store.delete_range(b"")
        await node.start()
        async with node.library() as db:
            await db.publish("t", b"job")
            await trio.sleep(1)
            assert [one.payload async for one in db.replay("next")] == [effect]


@pytest.mark.long
async def test_the_space_returns_after_each_split_and_the_events_stay(clock):
    published = events("job", 20_000)
    async with broker(clock) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await db.publish_many("t", published)
            before = (await db.stats()).log_bytes
            for partitions in (2, 8):
                await db.split_topic("t", partitions)
                await trio.sleep(CLEANED_S)
                assert sum(map(len, files(node, "0" * 20 + ".log"))) < 1.1 * before
                assert (await db.stats()).log_bytes < 1.1 * before
            tables = [one.history().state.dedup._saved.catalog.tables for one in node.partitions()]
            assert sum(table.entries for own in tables for table in own) == len(published)
        await node.crash()
        node.views.store.delete_range(b"")
        await node.start()
        async with node.library() as db:
            found = await drain(db)
    assert {one.payload for one in found} == {one.payload for one in published}


async def test_an_earlier_event_of_a_hidden_id_does_not_come_back(clock):
    own, other = (next(key for key in KEYS if home(key, 2) == number) for number in range(2))
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish("t", b"first", message_id="id", key=own, after=3600)
        await node.partitions()[0].history().committer.save_views()
        await db.cancel("t", "id", key=own)
        await db.publish("t", b"second", message_id="id", key=other, after=3600, replace=True)
        await db.split_topic("t", 2)
        before = await db.get("t", "id", key=own)
        await trio.sleep(CLEANED_S)
        assert not node.partitions()[0].history().state.dedup.has_hidden
        assert await db.get("t", "id", key=own) == before


@pytest.mark.long
async def test_status_says_that_the_cleaning_waits_for_disk_space(site):
    async def waiting():
        notices = (await db.cluster.status()).notices or ()
        return [one.topic for one in notices if one.kind == "copies_waiting"]

    published = events("job", 20_000)
    async with site() as ((node, *_), db):
        await db.publish_many("t", published)
        await db.split_topic("t", 2)
        capacity = node.disk.capacity
        node.disk.capacity = node.disk.used_bytes
        await trio.sleep(CLEANED_S)
        assert await waiting() == ["t"]
        node.disk.capacity = capacity
        await trio.sleep(61)
        assert await waiting() == []
        assert counts(node, [one.payload for one in published]) == {1}


@pytest.mark.long
async def test_the_cleaning_keeps_to_its_rate(clock, monkeypatch):
    monkeypatch.setattr(copies, "_RATE", 50_000)
    published = events("job", 20_000)
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish_many("t", published)
        await db.split_topic("t", 2)
        await trio.sleep(25)  # Each of the two logs takes ten seconds.
        assert counts(node, [one.payload for one in published]) == {1, 2}
        await trio.sleep(10)
        assert counts(node, [one.payload for one in published]) == {1}


@pytest.mark.parametrize("erased_s", [0, CLEANED_S])
async def test_an_erasure_reaches_packed_segments(clock, erased_s):
    published = events("job")
    async with broker(clock, erasure_delay_ms=1000) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish_many("t", published)
        await db.split_topic("t", 2)
        await trio.sleep(erased_s)
        await db.erase("t", key=KEYS[0])
        await trio.sleep(CLEANED_S)
        assert (await db.erasure_status("t")).done
        assert counts(node, [published[0].payload]) == {0}
        assert counts(node, [one.payload for one in published[1:]]) == {1}
        assert [one.history().log.packed_with(0) for one in node.partitions()] == [2, 2]


@pytest.mark.long
async def test_a_backup_goes_on_across_the_cleaning_and_is_cleaned_when_restored(autojump_clock):
    published = events("job")
    async with source(autojump_clock, 1) as (_, db, vault):
        await db.publish_many("t", published)
        await db.split_topic("t", 2)
        await vault.create(db)
        await trio.sleep(CLEANED_S)
        await vault.create(db)
        async with broker(autojump_clock, start=False) as node:
            vault.restore(node)
            await node.start()
            await trio.sleep(CLEANED_S)
            assert counts(node, [one.payload for one in published]) == {1}
            async with node.library() as new:
                assert len(await drain(new)) == len(published)


@pytest.mark.long
@pytest.mark.parametrize(("seed", "one_in"), [(0, 8), *(soak(seed, 1) for seed in range(4))])
def test_every_crash_state_of_the_cleaning_is_whole(seed, one_in):
    tally = CleaningScript(seed, one_in).run()
    assert tally.states > 50
    assert not tally.violations, tally.violations[:3]


@pytest.mark.long
async def test_failures_outlast_copies_that_are_saved_midway(autojump_clock, monkeypatch):
    monkeypatch.setattr(copier, "_SAVE_ROWS", 10)
    names = [f"e{n}" for n in range(2 * copier._STEP_RECORDS)]
    async with broker(autojump_clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish_many("t", [Event(payload=b"", message_id=one, key=one) for one in names])
        async with db.consume("t", group="g", mode="shared") as jobs:
            for _ in names:
                job = await anext(jobs)
                await job.nack(3600, reason=job.message_id)
        for _ in range(8):  # The last part of a log is copied without such saves.
            await db.publish("t", bytes(copier.NEAR_BYTES // 4), after="1d")
        await db.split_topic("t", 2)
        assert (await db.topic("t")).partitions == 2
        for name in names:
            outcome = (await db.story("t", name, key=name)).of("g")
            assert [one.reason for one in outcome.failures] == [name]
