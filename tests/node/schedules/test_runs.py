"""Expiry, overlap and triggering of a schedule's runs."""

import msgspec
import pytest
import trio
from trio.testing import MockClock

from chronosdb.client import Conflict, InvalidArgument, NotFound
from chronosdb.node.schedules.schedule import encode_spec
from chronosdb.wire import messages as m
from tests.node.schedules.support import PARTITIONS
from tests.support.in_process import START_MS, broker
from tests.support.schedule_owner import spec


@pytest.fixture
async def db(chronos_broker):
    async with chronos_broker.connect() as client:
        await client.create_topic("t", partitions=3, ack_timeout_ms=3_600_000)
        yield client


def second(event, schedule) -> int:
    return (event.schedule_ts - schedule.put_ts) // 1000


def test_a_definition_without_the_options_keeps_its_stored_bytes() -> None:
    assert len(msgspec.msgpack.decode(encode_spec(spec(every_ms=1000)))) == 6


@pytest.mark.long
async def test_stale_runs_expire(db) -> None:
    schedule = await db.schedules.put("s", "t", b"", every=60, expires_after="30s")
    assert schedule.expires_after == 30
    await trio.sleep(610)
    async with db.consume("t", group="g") as events:
        assert [second(await events.receive(), schedule) for _ in range(2)] == [600, 660]


@pytest.mark.parametrize("options", [{"expires_after": 0}, {"overlap": "forbid"}])
async def test_invalid_options_are_refused(db, options) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(options))):
        await db.schedules.put("s", "t", b"", every=60, **options)


@pytest.mark.long
async def test_a_run_is_skipped_until_the_previous_one_is_acked(db) -> None:
    schedule = await db.schedules.put("s", "t", b"", every=10, overlap="skip")
    starts = []
    async with db.consume("t", group="g", mode="shared") as events:
        for work_s in (9.9, 25, 1, 0):
            async with await events.receive() as event:
                starts.append((second(event, schedule), event.lateness_ms))
                await db.publish("t", b"", after="1d")
                await trio.sleep(work_s)
    assert starts == [(10, 0), (20, 0), (50, 0), (60, 0)]


async def test_only_the_latest_missed_run_starts_and_the_others_are_logged(clock, caplog) -> None:
    caplog.set_level("INFO")
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        schedule = await db.schedules.put("s", "t", b"", every=10, overlap="skip")
        await node.crash()
        await trio.sleep(45)
        await node.start()
        async with db.consume("t", group="g") as events:
            assert second(await events.receive(), schedule) == 40
    assert "schedule s skips 3 missed occurrences" in caplog.text


async def test_a_cancelled_run_stays_cancelled_through_a_pause(db, chronos_broker) -> None:
    start_ms = chronos_broker.now_ms + 2000
    await db.schedules.put("s", "t", b"", every=86_400, start=start_ms, jitter=3600)
    await trio.sleep(3)
    [delayed] = [event async for event in db.pending("t")]
    await db.cancel("t", delayed.message_id)
    await db.schedules.pause("s")
    await db.schedules.resume("s")
    assert await db.count_pending("t") == 0


async def test_other_unfinished_events_do_not_hold_a_schedule_back(db) -> None:
    await db.schedules.put("s", "t", b"run", every=10, key="k", overlap="skip")
    async with db.consume("t", group="g", mode="shared") as events:
        await db.publish("t", b"never acked", key="k")
        await events.receive()
        for _ in range(3):
            await (await events.receive(11)).ack()


async def test_a_run_waits_for_every_group_unless_it_expires(db) -> None:
    async with db.consume("t", group="away"):
        pass
    schedule = await db.schedules.put("s", "t", b"", every=10, overlap="skip", expires_after=25)
    async with db.consume("t", group="g") as events:
        await (await events.receive()).ack()
        assert second(await events.receive(), schedule) == 40


@pytest.mark.long
async def test_an_unfinished_run_is_remembered_through_an_edit_and_a_crash(
    db, chronos_broker
) -> None:
    await db.schedules.put("s", "t", b"old", every=10, overlap="skip")
    await trio.sleep(35)
    await db.schedules.put("s", "t", b"new", every=10, overlap="skip")
    await chronos_broker.crash()
    await chronos_broker.restart()
    await trio.sleep(30)
    async with db.consume("t", group="g") as events:
        assert (await events.receive()).payload == b"old"
        assert await events.receive(30) is None


async def test_a_trigger_runs_a_paused_schedule_and_counts_as_a_run(db) -> None:
    before = await db.schedules.put(
        "s", "t", b"p", every=600, key="k", meta={"a": 1}, overlap="skip", paused=True
    )
    async with db.consume("t", group="g") as events:
        message_id = await db.schedules.trigger("s")
        async with await events.receive(1) as event:
            assert event.message_id == message_id
            assert event.payload == b"p"
            assert event.key == b"k"
            assert event.meta == {"a": 1}
            with pytest.raises(Conflict, match="unfinished in group 'g'"):
                await db.schedules.trigger("s")
        assert await db.schedules.trigger("s") != message_id
    assert await db.schedules.get("s") == before
    with pytest.raises(NotFound):
        await db.schedules.trigger("other")


@pytest.mark.parametrize("skip", [False, True])
async def test_a_repeated_trigger_stores_one_event(clock: MockClock, skip) -> None:
    async with broker(clock) as node, node.library(timeout_s=60) as db:
        await db.create_topic("t")
        await db.schedules.put("s", "t", b"", every=600, overlap="skip" if skip else "allow")
        client = await node.connect()
        for _ in range(2):
            await client.call(m.TriggerSchedule, "s", bytes(16))
            await trio.sleep(1)
        assert [event.schedule_ts async for event in db.replay("t")] == [START_MS]


@pytest.mark.soak
async def test_runs_do_not_overlap_through_a_failover(nodes) -> None:
    await nodes.topic(partitions=PARTITIONS)
    async with nodes.library(timeout_s=60) as db:
        await db.schedules.put("s", "t", b"", every=2, overlap="skip", paused=True)
        first = await db.schedules.trigger("s")
        await db.schedules.resume("s")
        await (await nodes.raft_leader()).kill()
        await trio.sleep(15)
        async with db.consume("t", group="g", mode="shared") as events:
            async with await events.receive(5) as event:
                assert event.message_id == first
                assert await events.receive(5) is None
            for _ in range(4):
                await (await events.receive(3)).ack()


@pytest.mark.parametrize("rule", [{"every": 10}, {"cron": "*/10 * * * * *"}])
async def test_a_schedule_that_has_ended_can_be_put_again_and_edited(db, rule) -> None:
    rule = rule | {"end": "2030-01-01T00:00:25Z"}
    first = await db.schedules.put("s", "t", b"", **rule)
    await trio.sleep(60)
    assert (await db.schedules.put("s", "t", b"", **rule)).generation == first.generation
    for _ in range(2):
        assert (await db.schedules.put("s", "t", b"edited", **rule)).next_ts is None
    with pytest.raises(InvalidArgument, match="end is"):
        await db.schedules.put("new", "t", b"", **rule)


@pytest.mark.parametrize("end", ["an hour", "deletion"])
async def test_a_run_holds_a_schedule_that_has_moved(chronos_broker, db, end) -> None:
    await db.create_topic("u")
    await db.create_group("t", "g")
    await db.schedules.put("s", "t", b"", every="1d", overlap="skip")
    await db.schedules.trigger("s")
    await db.schedules.put("s", "u", b"", every="1d", overlap="skip")
    await chronos_broker.advance(seconds=1)
    with pytest.raises(Conflict, match="unfinished in group 'g'"):
        await db.schedules.trigger("s")
    await (chronos_broker.advance(hours=1) if end == "an hour" else db.delete_topic("t"))
    await db.schedules.trigger("s")
