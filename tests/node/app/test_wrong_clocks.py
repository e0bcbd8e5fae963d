"""A minority's clocks fire nothing early, and no brief error destroys anything (I28)."""

import errno
from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.node.health.clock_steps import clock_metrics
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.testing.machine import DATA_DIR
from tests.node.partition.support import DAY_MS, HOUR_MS
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import HOLD_MS, START_MS, broker
from tests.support.kafka import RawKafka, kafka_cluster, record
from tests.support.partition_log import open_log

YEAR_MS = 365 * DAY_MS
MODES = pytest.mark.parametrize("mode", ["ordered", "shared", "keyed", "fair"])
#: For the tests of what protects a node once a step has outlasted the hold.
NO_HOLD = {"clock_step_hold_ms": 0}
BRIEF = {"retention_ms": DAY_MS, "dedup_window_ms": DAY_MS}


@asynccontextmanager
async def alone(clock, topic=None, **settings):
    async with broker(clock, **settings) as node, node.library() as db:
        await db.create_topic("t", **topic or {})
        yield node, db


@asynccontextmanager
async def wrong(by_ms, *nodes):
    for node in nodes:
        node.wall.offset_ms += by_ms
    await trio.sleep(1)
    yield
    for node in nodes:
        node.wall.offset_ms -= by_ms
    await trio.sleep(1)


async def received(events, seconds=2):
    found = []
    while event := await receive(events, seconds):
        found.append(event.message_id)
        await event.ack()
    return found


async def receive(events, seconds):
    with trio.move_on_after(seconds):
        return await anext(events)
    return None


async def stored(db, **options):
    return [event.message_id async for event in db.replay("t", **options)]


async def publish(db, *names, **options):
    return [(await db.publish("t", b"", message_id=name, **options)).duplicate for name in names]


@pytest.mark.long
async def test_a_leader_ignores_a_step_that_the_others_do_not_make(clock):
    async with cluster(clock, **NO_HOLD) as nodes, nodes.library() as db:
        [leader] = (await nodes.topic("t", 1)).leaders
        await publish(db, "later", at=START_MS + HOUR_MS)
        async with wrong(DAY_MS, nodes[leader]):
            await trio.sleep(3)
            assert await db.count_pending("t") == 1
            assert (await nodes.wait_for_leaders()).leaders != (leader,)
            [notice] = (await db.cluster.status()).notices
            assert notice.node == leader
            assert "ignores it" in notice.message


@pytest.mark.long
@pytest.mark.parametrize("voters_up", [2, 3])
async def test_a_node_that_boots_with_a_wrong_clock_takes_the_voters_time(clock, voters_up):
    async with cluster(clock, **NO_HOLD) as nodes, nodes.library() as db:
        [leader] = (await nodes.topic("t", 1, replication=1)).leaders
        await publish(db, "later", at=START_MS + HOUR_MS)
        await nodes[leader].kill()
        for node in nodes.running[voters_up - 1 :]:
            await node.kill()
        async with wrong(DAY_MS, nodes[leader]):
            await nodes[leader].start()
            await trio.sleep(3)
        assert await db.count_pending("t") == 1


@pytest.mark.long
async def test_a_step_of_all_clocks_is_followed_after_the_hold(clock):
    async with cluster(clock, clock_step_hold_ms=3000) as nodes, nodes.library() as db:
        await nodes.topic("t", 1)
        await publish(db, "later", at=START_MS + HOUR_MS)
        async with wrong(DAY_MS, *nodes.running):
            assert await db.count_pending("t") == 1
            await trio.sleep(3)
            assert await db.count_pending("t") == 0


@pytest.mark.long
async def test_schedules_go_on_when_the_clock_of_their_node_is_wrong(clock):
    async with cluster(clock, **NO_HOLD) as nodes, nodes.library() as db:
        await nodes.topic("t", 1)
        await db.schedules.put("s", "t", b"", every=1)
        async with wrong(DAY_MS, await nodes.raft_leader()):
            await trio.sleep(12)
            latest_ms = max([event.schedule_ts async for event in db.replay("t", by="fired")])
            assert 0 <= START_MS + trio.current_time() * 1000 - latest_ms < 1100


async def test_a_hold_outlasts_a_brief_step_and_accepts_a_lasting_one(clock):
    async with alone(clock, clock_step_hold_ms=10_000) as (node, db):
        await publish(db, "later", after="1h")
        async with wrong(DAY_MS, node):
            await trio.sleep(8)
        async with wrong(DAY_MS, node):
            await trio.sleep(8)
            assert await db.count_pending("t") == 1
            await trio.sleep(3)
            assert await db.count_pending("t") == 0


async def test_by_default_a_brief_step_fires_nothing(clock):
    async with alone(clock) as (node, db):
        await publish(db, "later", after="1h")
        async with wrong(7 * DAY_MS, node):
            await trio.sleep(3)
        assert await db.count_pending("t") == 1


async def restart_in(node, boot):
    """Restart a node, on a machine that now has the given boot id."""
    node._make_clock = lambda wall: Clock(wall, boot=boot)
    await node.restart()


@pytest.mark.parametrize(
    ("before", "after", "pending"), [("first", "first", 1), ("first", "second", 0), ("", "", 0)]
)
async def test_only_a_reboot_ends_a_hold(clock, before, after, pending):
    async with alone(clock) as (node, db):
        await restart_in(node, before)
        await publish(db, "later", after="1h")
        async with wrong(DAY_MS, node):
            await restart_in(node, after)
        assert await db.count_pending("t") == pending


async def test_a_step_while_a_standalone_node_is_stopped_counts_as_downtime(clock):
    async with alone(clock) as (node, db):
        await restart_in(node, "first")
        await publish(db, "later", after="1h")
        await node.stop()
        async with wrong(DAY_MS, node):
            await node.start()
            await trio.sleep(1)
        assert await db.count_pending("t") == 0


async def test_a_restart_does_not_prolong_a_hold(clock):
    async with alone(clock) as (node, db):
        await restart_in(node, "first")
        await publish(db, "later", after="1h")
        async with wrong(DAY_MS, node):
            await node.advance(HOLD_MS - 5000)
            await node.restart()
            await trio.sleep(6)
            assert await db.count_pending("t") == 0


async def test_downtime_without_a_reboot_is_not_held(clock):
    async with alone(clock) as (node, db):
        await restart_in(node, "first")
        await publish(db, "later", after="1h")
        await node.stop()
        await node.advance(DAY_MS)
        await node.start()
        await trio.sleep(1)
        assert await db.count_pending("t") == 0


@pytest.mark.long
@pytest.mark.parametrize("wrong_clocks", [2, 3])
async def test_a_cluster_keeps_its_hold_through_a_rolling_restart(clock, wrong_clocks):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic("t", 1)
        for node in nodes.running:
            await restart_in(node, "first")
        await publish(db, "later", after="1h")
        async with wrong(DAY_MS, *nodes.running[:wrong_clocks]):
            for node in nodes.running:
                await node.restart()
            await trio.sleep(5)
        assert await db.count_pending("t") == 1


async def test_a_hold_does_not_delay_the_correction_of_a_clock_that_was_behind(clock):
    async with alone(clock, clock_step_hold_ms=HOUR_MS) as (node, db):
        await publish(db, "soon", after=1.5)
        async with wrong(-DAY_MS, node):
            pass
        assert await db.count_pending("t") == 0


@MODES
async def test_events_that_a_wrong_clock_expired_block_none_and_come_back(clock, mode):
    async with alone(clock) as (node, db):
        await publish(db, "a", "b", key="k", expires_after="1h")
        await publish(db, "lasting", key="k")
        node.step_clock(DAY_MS)
        async with db.consume("t", group="g", mode=mode) as events:
            assert await received(events) == ["lasting"]
            assert (await db.group("t", "g")).lag == 0
            node.step_clock(-DAY_MS)
            assert await received(events) == ["a", "b"]


@MODES
async def test_a_retry_that_was_set_aside_keeps_its_attempts(clock, mode):
    async with (
        alone(clock, **NO_HOLD) as (node, db),
        db.consume("t", group="g", mode=mode) as events,
    ):
        await publish(db, "a", key="k", expires_after="1h")
        await (await anext(events)).nack("1m")
        async with wrong(DAY_MS, node):
            assert await received(events) == []
        assert (await receive(events, 2)).attempt == 2


async def test_events_that_were_set_aside_are_settled_once_the_step_has_stood(clock):
    async with alone(clock, clock_trust_after_ms=10_000) as (node, db):
        await publish(db, "a", expires_after="1h")
        node.step_clock(DAY_MS)
        async with db.consume("t", group="g"):
            for position in (0, 1):
                await trio.sleep(7)
                assert (await db.group("t", "g")).partitions[0].position == position


@pytest.mark.parametrize("by_ms", [30 * DAY_MS, -30 * DAY_MS])
@pytest.mark.parametrize("boots", [False, True])
async def test_a_brief_error_deletes_no_event_and_no_id(clock, by_ms, boots):
    async with alone(clock, BRIEF, **NO_HOLD) as (node, db):
        await node.advance(2 * DAY_MS)
        await publish(db, *["before"] * (by_ms > 0))
        if boots:
            await node.stop()
        async with wrong(by_ms, node):
            if boots:
                await node.start()
            await publish(db, "meanwhile")
            await node.advance(HOUR_MS // 2)
            await node.restart()
        for _ in range(2):
            await node.advance(HOUR_MS)
        names = [*["before"] * (by_ms > 0), "meanwhile"]
        assert await stored(db) == names
        assert all(await publish(db, *names))


@pytest.mark.long
async def test_downtime_fires_at_once_and_cleans_up_after_an_hour_of_uptime(clock):
    async with alone(clock, BRIEF) as (node, db):
        await publish(db, "old")
        await db.create_topic("timers")
        await db.publish("timers", b"", after="1d")
        await node.stop()
        await node.advance(3 * DAY_MS)
        await node.start()
        assert await db.count_pending("timers") == 0
        for left in (["old"], []):
            await node.advance(40 * 60_000)
            await node.restart()
            await trio.sleep(1)
            assert await stored(db) == left


async def test_a_suspend_is_no_step(clock):
    async with alone(clock, BRIEF, clock_step_hold_ms=HOUR_MS) as (node, db):
        await publish(db, "old")
        await trio.sleep(1)
        await node.advance(3 * DAY_MS)
        await trio.sleep(1)
        assert await stored(db) == []
        assert (await db.cluster.status()).notices == []


@pytest.mark.long
@pytest.mark.parametrize("views", ["kept", "rebuilt after retention"])
async def test_times_and_searches_are_right_after_a_correction(clock, views):
    async with alone(clock, BRIEF, **NO_HOLD) as (node, db):
        async with wrong(YEAR_MS, node):
            await publish(db, "meanwhile")
        if views != "kept":
            while await stored(db):
                await node.advance(DAY_MS)
                await trio.sleep(1)
            await node.stop()
            node.views.discard()
            await node.start()
        await publish(db, "a")
        await trio.sleep(5)
        now_ms = node.now_ms
        await publish(db, "b")
        await publish(db, "c", after="1h")
        assert [event.published_ts async for event in db.pending("t")] == [now_ms]
        await db.cancel("t", "c")
        await trio.sleep(5)
        await publish(db, "d")
        for by, names in {"published": ["b", "c"], "fired": ["b"], "cancelled": ["c"]}.items():
            found = [one async for one in db.replay("t", by=by, start=now_ms, end=now_ms + 1)]
            assert [(one.message_id, one.published_ts) for one in found] == [
                (n, now_ms) for n in names
            ]
        assert (await db.get("t", "b")).published_ts == now_ms
        assert (await db.story("t", "b")).fired_ts == now_ms
        async with db.consume("t", group="g", start=now_ms) as events:
            assert (await anext(events)).published_ts == now_ms


async def test_the_story_of_an_event_that_fired_early_is_found(clock):
    async with alone(clock, **NO_HOLD) as (node, db):
        await publish(db, "a", after="1h")
        async with wrong(DAY_MS, node):
            pass
        assert (await db.story("t", "a")).fired_ts > START_MS + DAY_MS


async def test_a_correction_at_a_start_belongs_to_the_new_epoch(clock):
    async with broker(clock, **NO_HOLD) as node:
        node.wall.offset_ms += DAY_MS
        async with node.library() as db:
            await db.create_topic("t")
            await publish(db, "a")
        await node.stop()
        node.wall.offset_ms -= DAY_MS
        await node.start()
        await trio.sleep(1)
        await node.stop()
        kinds = [record.kind for record in open_log(node.disk).scan()]
        assert kinds[-2:] == [Kind.EPOCH, Kind.CLOCK]


@pytest.mark.parametrize("put", ["before", "meanwhile"])
async def test_a_schedule_runs_again_after_a_correction(clock, put):
    async with alone(clock, **NO_HOLD) as (node, db):
        if put == "before":
            await db.schedules.put("s", "t", b"", every=10, catch_up="latest")
        async with wrong(YEAR_MS, node):
            await db.schedules.put("s", "t", b"", every=10, catch_up="latest")
        since_ms = node.now_ms
        await trio.sleep(25)
        assert len(await stored(db, by="fired", start=since_ms)) == 2


async def test_a_clock_that_was_behind_repeats_no_occurrence(clock):
    async with alone(clock, **NO_HOLD) as (node, db):
        await db.schedules.put("s", "t", b"", every=10)
        async with wrong(-HOUR_MS, node):
            await trio.sleep(12)
        assert [event.schedule_ts async for event in db.replay("t")] == [START_MS + 10_000]


async def test_a_step_is_reported_but_is_no_problem(clock, caplog):
    async with alone(clock, **NO_HOLD) as (node, _), wrong(DAY_MS, node):
        await trio.sleep(1)
        status = await Api(node).get("/cluster")
        assert [notice["kind"] for notice in status["notices"]] == ["clock_stepped"]
        assert status["problems"] == []
        assert "stepped by +86,400.0 s" in caplog.text
        metrics = clock_metrics(node.node._env.clock)
        assert [one.samples[0][1] for one in metrics] == [1, 0, 86_400]


@pytest.mark.parametrize(
    "content",
    [b"{", b'{"format":1,"time":[%d,0,[]]}' % 10**20, b'{"x":' + b"[" * 100_000],
    ids=["cut", "overflowing", "nested"],
)
async def test_a_damaged_clock_file_is_written_anew(clock, caplog, content):
    async with alone(clock) as (node, _):
        await node.stop()
        node.disk.write_file_atomic(f"{DATA_DIR}/clock", content)
        await node.start()
        await node.restart()
        assert caplog.text.count("clock cannot be read") == 1


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENOSPC])
async def test_a_node_outlives_a_lack_of_resources_for_its_clock_file(clock, caplog, code):
    caplog.set_level("DEBUG")
    async with broker(clock) as node:
        await trio.sleep(59)
        node.disk.fail_at(1, code)
        await trio.sleep(2)
        assert "cannot save the time" in caplog.text
        assert node.serves


def pause(nodes, *paused, is_corrected=True):
    """Let 20 s pass, which the machines of some nodes miss. Their system clocks may be set right."""
    for node in nodes.running:
        if node not in paused:
            clock = node.mode._env.clock
            clock._steady_ns = lambda before=clock._steady_ns: before() + 20 * 10**9
        if node not in paused or is_corrected:
            node.wall.offset_ms += 20_000


async def delay_at(node, other):
    """Publish over HTTP with a delay of 15 s, and return the delay by another node's clock."""
    began_ms = other.mode._env.clock.now_ms()
    answer = await Api(node).post("/topics/t/events", payload="", after="15s")
    return answer["schedule_ts"] - began_ms


@pytest.mark.long
@pytest.mark.parametrize("is_corrected", [True, False])
async def test_a_delay_is_the_same_from_a_node_that_was_paused(clock, is_corrected):
    async with cluster(clock) as nodes:
        [leader] = (await nodes.topic("t", 1)).leaders
        paused = next(node for node in nodes.running if node.name != leader)
        pause(nodes, paused, is_corrected=is_corrected)
        if not is_corrected:
            await trio.sleep(1)
        assert 14_900 < await delay_at(paused, nodes[leader]) < 16_000


@pytest.mark.long
async def test_a_kafka_delay_counts_from_the_majoritys_time(clock):
    async with kafka_cluster(clock) as nodes:
        leader = nodes[nodes.any.view.topics["t"].leaders[0]]
        kafka = await RawKafka.connect(leader)
        pause(nodes, leader)
        other = next(node for node in nodes.running if node is not leader)
        began_ms = other.mode._env.clock.now_ms()
        await kafka.produce(record(delay_ms=15_000))
        async with nodes.library() as db:
            [event] = [event async for event in db.pending("t")]
        assert 14_900 < event.schedule_ts - began_ms < 16_000


@pytest.mark.long
async def test_a_hold_ends_when_a_majority_has_the_new_time(clock):
    async with cluster(clock) as nodes:
        pause(nodes, nodes["n1"])
        await trio.sleep(2)
        assert nodes["n1"].mode._env.clock.now_ms() == nodes["n2"].mode._env.clock.now_ms()


@pytest.mark.long
async def test_a_hold_outlasts_a_step_that_all_nodes_make(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic("t", 1)
        await publish(db, "later", at=START_MS + HOUR_MS)
        async with wrong(DAY_MS, *nodes.running):
            await trio.sleep(10)
            assert await db.count_pending("t") == 1


@pytest.mark.long
async def test_a_node_whose_time_differs_from_the_majoritys_does_not_lead(clock):
    async with cluster(clock) as nodes:
        [leader] = (await nodes.topic("t", 1)).leaders
        pause(nodes, *(node for node in nodes.running if node.name != leader))
        await trio.sleep(10)
        assert (await nodes.wait_for_leaders()).leaders != (leader,)


@MODES
@pytest.mark.parametrize("steps_ms", [[60_000], [YEAR_MS], [60_000, -60_000], [-60_000, 60_000]])
async def test_a_step_of_the_clock_neither_ends_nor_lengthens_a_lease(clock, mode, steps_ms):
    async with alone(clock, {"ack_timeout_ms": 20_000, "backoff_ms": 0}) as (node, db):
        await publish(db, "job")
        async with db.consume("t", group="g", mode=mode) as events:
            await anext(events)
            began_s = trio.current_time()
            for step_ms in steps_ms:
                await trio.sleep(2)
                node.step_clock(step_ms)
            again = await receive(events, 60)
            assert again.attempt == 2
            assert 19 < trio.current_time() - began_s < 25
