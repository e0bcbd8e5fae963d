"""A compacted topic keeps the last fired event of each key, at its position, for every reader."""

from contextlib import asynccontextmanager
from itertools import pairwise
from random import Random

import numpy as np
import pytest
import trio

from chronosdb.client import Event, InvalidArgument, RetentionWarning
from chronosdb.node.partition.trimming import compaction, trimmer
from chronosdb.node.partition.trimming.trimmer import LogTrimmer
from chronosdb.node.replication.messages import Trust
from tests.crash.partition_script import PartitionScript
from tests.node.backup.support import source
from tests.node.fired.support import CANARY, finished, holders
from tests.node.partition.support import DAY_MS, FAR_MS, HOW, NODE, reopen, state
from tests.support.fixtures import fixture_of, parts_of
from tests.support.in_cluster import cluster
from tests.support.in_process import broker
from tests.support.kafka import kafka_broker, record, records_in
from tests.support.waiting import until

COMPACT = {"cleanup": "compact", "dedup_window_ms": 1000}
#: Long enough for the dedup window and two checks.
PASS_S = 25


@pytest.fixture(autouse=True)
def small_passes(monkeypatch):
    monkeypatch.setattr(compaction, "_DIRTY_BYTES_MIN", 2000)
    monkeypatch.setattr(compaction, "_SEGMENT_BYTES_MIN", 1000)
    monkeypatch.setattr(compaction, "ROWS_MAX", 7)
    monkeypatch.setattr(compaction, "_PLAIN_EVENTS", 10)


async def update(db, count=300, *, keys=20, seed=0):
    """Publish values of random keys."""
    rng = Random(seed)
    events = [
        Event(payload=b"%d/%d" % (seed, n), key=f"k{int(keys * rng.random() ** 2)}")
        for n in range(count)
    ]
    for at in range(0, count, 20):
        await db.publish_many("t", events[at : at + 20])


async def rows(db, by="fired", **options):
    return [
        (e.position, e.offset, e.key, e.payload) async for e in db.replay("t", by=by, **options)
    ]


def latest(found):
    return sorted({row[2]: row for row in found}.values())


@asynccontextmanager
async def compacted(clock, **settings):
    """Yield a node, a client, and the last event of each key once the others are removed."""
    async with broker(clock, **NODE) as node, node.library() as db:
        await db.create_topic("t", **COMPACT | settings)
        await update(db)
        expected = latest(await rows(db))
        await trio.sleep(PASS_S)
        yield node, db, expected


async def consumed(db, group="g", **options):
    got = []
    async with db.consume("t", group=group, **options) as events:
        with trio.move_on_after(3):
            async for event in events:
                got.append((event.position, event.offset, event.key, event.payload))
                await event.ack()
    return got


running = fixture_of(compacted)
node, db, expected = parts_of("running", 3)


@pytest.mark.long
@HOW
async def test_a_replay_finds_the_last_event_of_each_key_in_its_place(node, db, expected, how):
    assert len(expected) < 21
    for _ in range(2):
        assert await rows(db) == expected
        for by in ("offset", "published", "scheduled"):
            assert [row[1:] for row in await rows(db, by)] == [row[1:] for row in expected]
        assert await rows(db, key="k0") == [row for row in expected if row[2] == b"k0"]
        await reopen(node, how)


@pytest.mark.parametrize("mode", ["ordered", "shared", "keyed", "fair"])
async def test_a_new_group_gets_the_kept_events_and_then_the_new_ones(db, expected, mode):
    await db.publish("t", b"new", key="k0")
    got = await consumed(db, mode=mode)
    assert sorted(got) == [*expected, (300, 300, b"k0", b"new")]
    assert (await db.group("t", "g")).lag == 0


@pytest.mark.long
async def test_a_time_selects_among_the_kept_events(node, db):
    since_ms = node.now_ms
    await update(db, keys=3, seed=1)
    await trio.sleep(PASS_S)
    later = [row for row in await rows(db) if row[3].startswith(b"1/")]
    assert len(later) == 3
    assert await rows(db, start=since_ms) == later
    assert [row[1] for row in await rows(db, "published", start=since_ms)] == [
        row[1] for row in later
    ]
    assert len(await rows(db, end=since_ms)) == len(await rows(db)) - 3
    assert await consumed(db, start=since_ms) == later


@pytest.mark.long
async def test_pending_events_and_events_without_a_key_stay(node, db):
    await db.publish("t", b"later", message_id="later", key="k0", after=100)
    await db.publish("t", b"far", key="k0", at=FAR_MS)
    for payload in (b"", b"no key"):
        await db.publish("t", payload)
    await update(db, seed=1)
    await trio.sleep(PASS_S)
    assert state(node).index.log.start_offset > 303
    assert [e.payload async for e in db.pending("t", key="k0")] == [b"later", b"far"]
    await trio.sleep(100)
    for n in range(40):
        await db.publish("t", b"x" * 200, key="filler", message_id=f"f{n}")
    await trio.sleep(PASS_S)
    found = await rows(db)
    assert [row[3] for row in found if row[2] == b"k0"] == [b"later"]
    assert [row[3] for row in found if row[2] is None] == [b"", b"no key"]


@pytest.mark.long
async def test_a_tombstone_removes_its_key_and_later_itself(autojump_clock):
    async with compacted(autojump_clock, tombstone_ms="3d") as (node, db, expected):
        await db.publish("t", b"", key="k0")
        for days, payloads in ((1, [b""]), (3, [])):
            await node.advance(days * DAY_MS)
            await trio.sleep(PASS_S)
            assert [row[3] for row in await rows(db, "offset") if row[2] == b"k0"] == payloads
        assert await rows(db) == [row for row in expected if row[2] != b"k0"]
        end_lsn = state(node).applied_lsn
        await node.advance(10 * DAY_MS)
        await trio.sleep(PASS_S)
        assert state(node).applied_lsn == end_lsn


@pytest.mark.parametrize(("cleanup", "left"), [("compact", True), ("delete,compact", False)])
async def test_retention_applies_only_if_the_policy_says_so(autojump_clock, cleanup, left):
    async with compacted(autojump_clock, cleanup=cleanup, retention_ms="2d") as (
        node,
        db,
        expected,
    ):
        assert await rows(db) == expected
        await node.advance(3 * DAY_MS)
        await trio.sleep(PASS_S)
        assert await rows(db) == (expected if left else [])


@pytest.mark.long
async def test_a_topic_that_is_no_longer_compacted_follows_its_retention(node, db, expected):
    await db.update_topic("t", cleanup="delete", retention_ms="2d")
    assert await rows(db) == expected
    for _ in range(2):
        await node.advance(3 * DAY_MS)
        await trio.sleep(3600)
    await db.publish("t", b"new")
    assert await rows(db) == await consumed(db) == [(300, 300, None, b"new")]


@pytest.mark.long
async def test_a_group_that_is_behind_gets_every_event(autojump_clock):
    async with compacted(autojump_clock) as (_, db, _expected):
        await db.create_group("t", "g", start="latest")
        await update(db, seed=1)
        await trio.sleep(PASS_S)
        assert len(await consumed(db, mode="shared")) == 300


@pytest.mark.long
async def test_a_slow_replay_goes_on_through_a_compaction(autojump_clock):
    async with broker(autojump_clock) as node, node.library() as db:
        await db.create_topic("t", **COMPACT)
        await db.publish_many(
            "t", [Event(payload=bytes(40_000), key=f"k{n % 10}") for n in range(400)]
        )
        seen = []
        async for event in db.replay("t", by="fired"):
            seen.append(event.position)
            if len(seen) == 1:
                await trio.sleep(PASS_S)
        assert seen == sorted(set(seen))
        assert seen[-10:] == list(range(390, 400))
        assert len(seen) < 400


@pytest.mark.long
async def test_the_log_stays_within_three_times_its_live_size(node, db):
    for seed in range(1, 9):
        await update(db, 100, keys=100, seed=seed)
        await trio.sleep(PASS_S)
        log = state(node).index.log
        live = 125 * len(latest(await rows(db)))
        assert log.end_lsn - log.start_lsn < 3 * live + 3000


@pytest.mark.long
async def test_an_erased_key_leaves_a_compacted_topic(autojump_clock):
    async with broker(autojump_clock, erasure_delay_ms=0, **NODE) as node, node.library() as db:
        await db.create_topic("t", **COMPACT)
        await db.publish("t", CANARY, key="gone")
        await update(db)
        await trio.sleep(PASS_S)
        assert (await db.erase("t", key="gone")).events == 1
        assert b"gone" not in [row[2] for row in await rows(db) + await consumed(db)]
        await finished(db)
        assert not holders(node)


async def test_kafka_reads_the_kept_records_and_tells_null_from_empty(autojump_clock):
    async with kafka_broker(autojump_clock, **NODE) as (_, db, raw):
        await db.update_topic("t", tombstone_ms=0, **COMPACT)
        await raw.produce(record(b"", key=b"empty"), record(b"1", key=b"null"))
        await raw.produce(record(None, key=b"null"))
        await update(db)
        expected = [row for row in latest(await rows(db)) if row[2] != b"null"]
        await trio.sleep(PASS_S)
        found = []
        offset = 0
        while offset <= expected[-1][0]:
            records = records_in((await raw.fetch(offset)).records)
            assert records
            found += [(one.offset, one.key, one.value) for one in records]
            offset = found[-1][0] + 1
        assert found == [(position, key, payload) for position, _, key, payload in expected]


async def test_settings_are_checked_and_a_long_dedup_window_is_pointed_out(autojump_clock):
    async with broker(autojump_clock) as node, node.library() as db:
        with pytest.raises(InvalidArgument, match="'compact,delete'"):
            await db.create_topic("t", cleanup="squash")
        with pytest.warns(RetentionWarning, match="compaction deletes nothing inside"):
            await db.create_topic("t", cleanup="compact")


@pytest.mark.long
async def test_a_backup_of_a_compacted_log_restores(autojump_clock):
    async with source(autojump_clock, 1, COMPACT, **NODE) as (_, db, vault):
        await update(db)
        await vault.create(db)
        await trio.sleep(PASS_S)
        await db.publish("t", b"new", key="k0")
        expected = await rows(db)
        await vault.create(db)
    async with vault.restored() as db:
        assert latest(await rows(db)) == latest(expected)


@pytest.mark.soak
def test_every_crash_state_has_the_last_event_of_each_key():
    tally = PartitionScript(3, compacts=True).run()
    assert not tally.violations


@pytest.mark.parametrize("seed", [pytest.param(n, marks=pytest.mark.soak) for n in range(2)])
async def test_compaction_and_erasure_among_crashes(autojump_clock, seed):
    await compact_among_crashes(autojump_clock, seed)


async def until_all_are_witnesses(nodes):
    """Wait until any node may be killed: one that has just returned may be copying the whole log."""

    def is_level():
        replicas = [one for node in nodes.running for one in node.mode.replica_manager.replicas()]
        ends = {(one.identity, one.log and one.log.end_lsn) for one in replicas}
        return len(ends) == len({one.identity for one in replicas}) and all(
            one._context.fences.trust(one.identity.directory) is Trust.WITNESS
            and len(one.assignment.isr) == len(nodes.running)
            for one in replicas
        )

    await until(is_level, 60, every_s=0.05)


async def compact_among_crashes(clock, seed):
    """Update and erase keys while nodes lose power; each replica must have the last values."""
    rng = Random(seed)
    values = {}
    settings = NODE | {"erasure_delay_ms": rng.choice([0, 3000])}
    async with cluster(clock, seed=seed, **settings) as nodes, nodes.library(timeout_s=60) as db:
        await db.create_topic("t", **COMPACT)

        async def crash():
            for _ in range(2):
                # Passes begin every ten seconds.
                await trio.sleep(rng.choice([rng.random() * 9, 10 - trio.current_time() % 10]))
                node = rng.choice(nodes.running)
                await node.kill()
                if rng.random() < 0.3:
                    node.views.discard()
                await trio.sleep(rng.random() * 4)
                await node.start()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash)
            for n in range(25):
                batch = [(b"k%d" % rng.randrange(12), b"<%d.%d>" % (n, i)) for i in range(8)]
                await db.publish_many("t", [Event(key=k, payload=v) for k, v in batch])
                values |= dict(batch)
                if rng.random() < 0.15:
                    await db.erase("t", key=batch[0][0])
                    erased = values.pop(batch[0][0])
                    assert erased not in [row[3] for row in await rows(db)]
                await trio.sleep(rng.random() * 2)
        await finished(db)
        for n, node in enumerate(nodes.running):
            await until_all_are_witnesses(nodes)
            await node.kill()
            for found in (await rows(db), await consumed(db, f"g{n}")):
                assert {row[2]: row[3] for row in found} == values
            await node.start()


async def test_a_compacted_partition_is_checked_every_ten_seconds(clock, monkeypatch):
    checks = []
    run = LogTrimmer.run

    async def counted(self, now_ms, **options):
        checks.append(now_ms)
        await run(self, now_ms, **options)

    monkeypatch.setattr(LogTrimmer, "run", counted)
    async with broker(clock, **NODE) as node, node.library() as db:
        await db.create_topic("t", **COMPACT)
        await update(db, 1)
        await trio.sleep(105)
    assert len(checks) == 11


@pytest.mark.long
async def test_a_log_that_grows_fast_is_compacted_before_its_next_check(clock, monkeypatch):
    monkeypatch.setattr(trimmer, "_GROWTH_BYTES", 10_000)
    async with broker(clock, **NODE) as node, node.library() as db:
        await db.create_topic("t", **COMPACT)
        for seed in range(16):
            await update(db, seed=seed)
            await trio.sleep(0.5)
        assert state(node).index.log.start_offset >= 300


@pytest.mark.long
@HOW
async def test_later_passes_do_not_restart_a_tombstones_time(autojump_clock, how):
    async with compacted(autojump_clock, tombstone_ms="150s") as (node, db, _):
        node.settings["clock_trust_after_ms"] = 0  # The time before a crash counts as downtime.
        await db.publish("t", b"", key="deleted")
        seen = []
        for seed in range(8):
            await update(db, seed=seed)
            await trio.sleep(PASS_S)
            seen.append(any(row[2] == b"deleted" for row in await rows(db)))
            await reopen(node, how)
        assert seen[:6] == [True] * 6
        assert seen[-1] is False


def test_thinning_the_times_of_tombstones_never_makes_one_older():
    met = [(stop, 1000 * stop) for stop in range(1, 200)]
    thinned = compaction._thinned(met, np.arange(199))
    assert len(thinned) == compaction._DATES_MAX
    assert {met[0], met[-1]} <= {*thinned} <= {*met}
    assert max(b[1] - a[1] for a, b in pairwise(thinned)) <= 6000
