"""An event that a split has hidden in a partition costs that partition nothing (I33)."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.partition.division import Division
from chronosdb.node.partition.index.lookup import Lookup
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.views.timers import Timers
from chronosdb.node.splitting.copier import Copier
from tests.node.splitting.support import KEYS, drain, fill, home
from tests.support.in_cluster import cluster
from tests.support.in_process import broker
from tests.support.kafka import kafka_broker, records_in


@pytest.fixture
def offsets_read(monkeypatch):
    """Collect the offsets of the events that are read from the disk."""
    offsets = []
    read = Lookup.read

    def noted(lookup, reader, wanted, nbytes):
        offsets.extend(wanted.tolist())
        return read(lookup, reader, wanted, nbytes)

    monkeypatch.setattr(Lookup, "read", noted)
    return offsets


@pytest.mark.long
@pytest.mark.parametrize("reader", ["shared", "keyed", "fair", "replay"])
async def test_only_the_partition_that_has_an_event_reads_it(clock, offsets_read, reader):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill(db, "due")
        await db.split_topic("t", 4)
        if reader == "replay":
            found = [one async for one in db.replay("t")]
        else:
            found = await drain(db, mode=reader)
    assert sorted(one.offset for one in found) == list(range(len(KEYS)))
    reads = 2 if reader in {"keyed", "fair"} else 1  # These read the key first.
    assert sorted(offsets_read) == sorted([*range(len(KEYS))] * reads)


async def test_a_kafka_fetch_reads_only_its_own_events_and_goes_on_past_the_split(
    clock, offsets_read
):
    async with kafka_broker(clock) as (_, db, raw):
        await fill(db, "old")
        await db.split_topic("t", 4)
        await fill(db, "new")
        own = [at for at, key in enumerate(KEYS) if home(key, 4) == 1]
        own += range(len(KEYS), len(KEYS) + len(own))
        fetched = await raw.fetch(partition=1)
    assert [one.offset for one in records_in(fetched.records)] == own
    assert offsets_read == own


async def test_a_backlog_is_settled_in_one_run_and_counted_once(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill(db, "due")
        await db.split_topic("t", 2)
        async with db.consume("t", group="g", mode="shared") as events:
            with trio.move_on_after(2):
                async for batch in events.batches():
                    await batch.ack()
        assert (await db.stats()).topics[0].settled == len(KEYS)
        for partition in node.partitions():
            log = partition.history().log
            settles = [records.read_settle(r) for r in log.scan() if r.kind == records.Kind.SETTLE]
            assert [len(list(one.pairs)) for one in settles if not one.reason] == [1]
            assert partition.groups["g"].cursor.low == len(KEYS)


async def test_a_group_passes_a_partition_in_which_all_events_are_hidden(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish("t", b"x")
        await db.split_topic("t", 4)
        assert len(await drain(db)) == 1
        assert [partition.groups["g"].cursor.low for partition in node.partitions()] == [1] * 4


async def test_the_age_of_a_lag_is_that_of_the_partition_s_own_event(clock):
    first, second = (next(key for key in KEYS if home(key, 2) == number) for number in range(2))
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.create_group("t", "g")
        await db.publish("t", b"", key=first)
        await trio.sleep(10)
        await db.publish("t", b"", key=second)
        await db.split_topic("t", 2)
        assert [row.lag_ms // 10_000 for row in (await db.group("t", "g")).partitions] == [1, 0]


async def test_upcoming_events_and_timers_are_counted_once(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill(db, "later", at=node.now_ms + 600_000)
        await db.split_topic("t", 4)
        assert sum((await db.stats()).topics[0].upcoming) == len(KEYS)
        assert sum(len(partition.timers.wheel) for partition in node.partitions()) == len(KEYS)


async def fill_megabytes(db, megabytes):
    for _ in range(megabytes * 2):
        await db.publish_many("t", [Event(payload=bytes(5000)) for _ in range(100)])


@pytest.mark.long
async def test_a_new_partition_opens_without_reading_its_copy(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill_megabytes(db, 7)
        await db.split_topic("t", 2)
        [child] = [one for one in node.partitions() if one.id.partition == 1]
        assert child.history().log.segments()[-1].nbytes < 2**21


@pytest.mark.long
async def test_a_new_partition_loads_no_timers_that_have_fired(clock, monkeypatch):
    loaded = []
    load_portion = Timers.load_portion

    def noted(timers, portion):
        loaded.append(portion.due.size)
        load_portion(timers, portion)

    monkeypatch.setattr(Timers, "load_portion", noted)
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill_megabytes(db, 2)
        await trio.sleep(20)
        await db.split_topic("t", 2)
    assert loaded
    assert not any(loaded)


@pytest.mark.long
async def test_no_leader_reads_its_log_while_the_copies_are_closed(clock, monkeypatch):
    scans = []
    monkeypatch.setattr(Division, "scan", lambda *arguments: scans.append(arguments))
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t")
        await fill(db, "due")
        for node in nodes.nodes.values():

            async def slowly(function, *arguments, run=node.threads.run):
                if getattr(function, "__func__", None) is Copier._hand_over:
                    await trio.sleep(1)
                return await run(function, *arguments)

            monkeypatch.setattr(node.threads, "run", slowly)
        await db.split_topic("t", 2)
    assert not scans
