"""A job's status is what is known of it, and no more (I45)."""

import re

import pytest
import trio

from chronosdb.client import InvalidArgument
from chronosdb.node.fired import running
from chronosdb.node.fired.holders import Holders
from chronosdb.node.fired.reports import Reports
from chronosdb.wire.statuses import ENDINGS, STATUSES
from tests.node.fired.reporting import MOVES, STAYS, abandon, leader, start_acked
from tests.node.fired.support import consume, outcome, queue_up
from tests.node.groups.running_jobs import Line
from tests.support.in_process import topic_broker
from tests.tidy.repository import read

#: Longer than a worker may be away before its jobs are lost.
AWAY_S = 13


async def status(db, name="a"):
    await trio.sleep(1)
    return (await outcome(db, name)).status


async def listed(db, wanted):
    return "".join([one.event.message_id async for one in db.group_events("t", "g", status=wanted)])


def test_the_manual_has_the_table_of_statuses():
    rows = re.findall(r"^\| `(\w+)` \| (yes|no) \|", read("docs/jobs.md"), re.MULTILINE)
    assert dict(rows) == {name: "yes" if one.has_ended else "no" for name, one in STATUSES.items()}


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_job_has_the_ending_that_its_worker_reports(db, ending, is_early):
    await queue_up(db, "a")
    async with consume(db, reserves=is_early) as events:
        (await start_acked(events) if is_early else await anext(events)).report(ending)
    assert await status(db) == ending
    assert (await outcome(db)).state == "acked"


async def test_a_job_runs_after_its_early_ack_for_as_long_as_its_worker_lives(node, db):
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        began_ms = node.now_ms
        event = await start_acked(events)
        await trio.sleep(60)
        assert await status(db) == "running"
    await trio.sleep(60)
    now = await outcome(db)
    assert now.status == "running"
    assert now.worker.client == "library"
    assert 0 <= now.started_ts - began_ms < 1000
    assert await listed(db, "running") == "a"
    event.report("succeeded")
    assert await status(db) == "succeeded"


@pytest.mark.parametrize("has_history", [False, True])
@pytest.mark.parametrize(("will_report", "expected"), [(True, "running"), (False, "unknown")])
async def test_an_early_ack_in_the_background_is_no_success(db, will_report, expected, has_history):
    await queue_up(db, "a")
    async with consume(db) as events:
        await db.update_group("t", "g", history=has_history)
        event = await anext(events)
        event.ack_early(will_report=will_report)
    await trio.sleep(AWAY_S)
    assert (await outcome(db)).state == "acked"
    assert await status(db) == expected


async def test_a_report_can_follow_an_early_ack_in_the_background_at_once(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        event.ack_early()
        event.report("succeeded")
    await trio.sleep(AWAY_S)
    assert await status(db) == "succeeded"


@pytest.mark.parametrize("is_early", [False, True])
async def test_a_worker_cannot_take_back_a_success(db, is_early):
    await queue_up(db, "a")
    async with consume(db, reserves=is_early) as events:
        event = await start_acked(events) if is_early else await anext(events)
        event.report("succeeded")
        await trio.sleep(1)
        event.report("failed")
    assert await status(db) == "succeeded"


async def test_the_successes_of_quick_jobs_share_their_requests(db, monkeypatch):
    requests = []
    take = Reports.take
    monkeypatch.setattr(Reports, "take", lambda *given: requests.append(given) or take(*given))
    await queue_up(db, "abcdefghijklmnopqrst")
    async with consume(db, reserves=True) as events:
        await trio.sleep(0.1)
        for event in await events.poll(20, reserve=True):
            await event.start(ack=True, will_report=True)
            event.report("succeeded")
    assert await status(db, "t") == "succeeded"
    assert len(requests) <= 3


async def test_the_released_listing_of_running_events_leaves_out_early_acks(db):
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        await start_acked(events)
        assert [one async for one in db.group_events("t", "g", state="running")] == []


async def test_a_job_is_lost_once_its_worker_is_gone(node, db):
    await queue_up(db, "ab")
    await abandon(node, "ab")
    assert await status(db) == "running"
    await trio.sleep(AWAY_S)
    now = await outcome(db)
    assert now.status == "lost"
    assert "has gone" in now.failures[-1].reason
    assert await listed(db, "lost") == "ab"
    assert leader(node).counters.noted["lost"] == 2


@pytest.mark.parametrize("how", ["restart", "crash"])
async def test_a_job_is_found_lost_after_a_restart(node, db, how):
    await queue_up(db, "a")
    await abandon(node)
    await getattr(node, how)()
    if how == "crash":
        await node.start()
    await trio.sleep(AWAY_S)
    assert await status(db) == "lost"


async def test_a_long_outage_of_the_node_loses_no_job(node, db):
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        event = await start_acked(events)
    await node.crash()
    await trio.sleep(60)
    await node.start()
    await trio.sleep(60)
    assert await status(db) == "running"
    assert (await outcome(db)).failures == []
    event.report("succeeded")
    assert await status(db) == "succeeded"


@pytest.mark.long
async def test_a_lost_job_runs_again_when_its_worker_comes_back(node, db):
    await queue_up(db, "a")
    line = Line(node)
    async with line.consume() as events:
        event = await start_acked(events)
        line.block()
        await line.reset()
        await trio.sleep(AWAY_S)
        assert await status(db) == "lost"
        line.unblock()
        await trio.sleep(20)
        assert await status(db) == "running"
        event.report("succeeded", result=1)
        assert await status(db) == "succeeded"


async def test_a_job_whose_delivery_is_dropped_is_lost_after_its_subscription(db):
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        await start_acked(events)
    await trio.sleep(AWAY_S + 3)
    assert await status(db) == "lost"


async def test_an_early_ack_that_an_outage_delays_is_no_success(node):
    async with node.library(timeout_s=2) as db:
        await queue_up(db, "a")
        async with consume(db, reserves=True) as events:
            await trio.sleep(0.1)
            [event] = await events.poll(1, reserve=True)
            leader(node).pause_writes(True)
            assert await event.start(ack=True, will_report=True)
            await node.crash()
            await node.start()
            await trio.sleep(10)
            assert (await outcome(db)).state == "acked"
            assert await status(db) == "running"
            event.report("succeeded")
            assert await status(db) == "succeeded"


@pytest.mark.parametrize(("reports_again", "expected_s"), [(False, 0), (True, 2)])
async def test_a_client_closes_without_a_second_wait_for_a_report(node, reports_again, expected_s):
    async with node.library(timeout_s=2) as db:
        await queue_up(db, "a")
        async with consume(db) as events:
            event = await anext(events)
            await node.crash()
            event.ack_early()
        if reports_again:
            event.report("failed")
        closing_s = trio.current_time()
    assert trio.current_time() - closing_s == pytest.approx(expected_s, abs=0.5)


async def test_an_early_ack_that_promises_no_report_is_never_lost(node, db):
    await queue_up(db, "a")
    async with node.library() as other, consume(other, reserves=True) as events:
        await start_acked(events, will_report=False)
    await trio.sleep(AWAY_S)
    assert await status(db) == "unknown"


@pytest.mark.parametrize("ending", ["succeeded", "failed"])
@pytest.mark.parametrize("in_background", [False, True])
async def test_a_report_that_was_not_promised_counts_too(db, ending, in_background):
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        if in_background:
            event = await anext(events)
            event.ack_early(will_report=False)
        else:
            event = await start_acked(events, will_report=False)
        assert await status(db) == "unknown"
        event.report(ending)
    assert await status(db) == ending


async def test_a_transaction_without_effects_is_no_early_ack(db):
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        await trio.sleep(0.1)
        [event] = await events.poll(1, reserve=True)
        assert await event.start()
        async with event.transaction():
            pass
    assert await status(db) == "succeeded"


@pytest.mark.parametrize("order", ["12", "21"])
@pytest.mark.parametrize(("first", "second"), [("failed", "succeeded"), ("succeeded", "failed")])
async def test_of_two_attempts_the_one_that_ends_the_job_decides(
    autojump_clock, first, second, order
):
    topic = {"ack_timeout_ms": 1000, "backoff_ms": 10}
    async with topic_broker(autojump_clock, topic=topic) as (node, _), node.library() as db:
        await queue_up(db, "a")
        async with consume(db) as events:
            endings = {"1": (await anext(events), first), "2": (await anext(events), second)}
            endings["2"][0].keep_alive()
            for event, ending in map(endings.get, order):
                event.report(ending)
                await trio.sleep(0.4)
        # A late failure ends no job that a later attempt has.
        assert await status(db) == (second if order == "21" else "succeeded")


async def test_an_ack_of_a_batch_does_not_overtake_its_reports(db):
    await queue_up(db, "ab")
    async with consume(db) as events:
        batch = await anext(events.batches())
        batch[0].report("failed")
        await batch.ack()
        assert [(await outcome(db, name)).status for name in "ab"] == ["failed", "succeeded"]


@pytest.mark.parametrize("restarts", [False, True])
async def test_moving_a_group_forward_hides_no_outcome(node, db, restarts):
    await queue_up(db, "abcd")
    async with consume(db) as events:
        (await anext(events)).report("failed", "bad")
        await (await anext(events)).ack()
        await (await anext(events)).dead_letter("worse")
        await trio.sleep(1)
    for _ in range(2):
        await db.reset_group("t", "g", to="latest")
    if restarts:
        await node.restart()
    found = [await outcome(db, name) for name in "abcd"]
    assert [one.status for one in found] == ["failed", "succeeded", "failed", "skipped"]
    assert {one.state for one in found} == {"skipped"}
    assert [one.reason for one in found[0].failures] == ["bad"]
    assert await listed(db, "failed") == "ac"


async def test_moving_a_group_back_undoes_only_the_outcomes_from_there_on(node, db):
    async with consume(db) as events:
        for name in "ab":
            await trio.sleep(1)
            at = node.now_ms
            await queue_up(db, name)
            (await anext(events)).report("failed")
    await db.reset_group("t", "g", to=at)
    assert [await status(db, name) for name in "ab"] == ["failed", "waiting"]
    async with consume(db) as events:
        await (await anext(events)).ack()
    await db.reset_group("t", "g", to="latest")
    assert [await status(db, name) for name in "ab"] == ["failed", "succeeded"]


async def test_a_job_that_runs_through_a_move_forward_still_ends(db):
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        event = await start_acked(events)
    await db.reset_group("t", "g", to="latest")
    assert await status(db) == "running"
    event.report("succeeded")
    assert await status(db) == "succeeded"


@pytest.mark.long
@pytest.mark.parametrize("key", [STAYS, MOVES])
async def test_early_acks_follow_their_events_through_a_split(node, db, key):
    await queue_up(db, "a", key)
    await abandon(node)
    await queue_up(db, "b", key)
    async with consume(db, reserves=True) as events:
        event = await start_acked(events)
    await db.split_topic("t", 4)
    await trio.sleep(2 * AWAY_S)
    assert [await status(db, name) for name in "ab"] == ["lost", "running"]
    assert leader(node).counters.noted["lost"] == 1
    event.report("succeeded")
    assert await status(db, "b") == "succeeded"


@pytest.mark.long
async def test_a_failover_neither_loses_a_running_job_nor_forgets_a_lost_one(nodes):
    info = await nodes.topic(partitions=1)
    async with nodes.library(timeout_s=30) as db:
        await queue_up(db, "a")
        await abandon(nodes)
        await queue_up(db, "b")
        async with consume(db, reserves=True) as events:
            event = await start_acked(events)
            await nodes[info.leaders[0]].kill()
            await trio.sleep(2 * AWAY_S)
            assert [await status(db, name) for name in "ab"] == ["lost", "running"]
            event.report("succeeded")
            assert await status(db, "b") == "succeeded"


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_listing_finds_every_failure_among_other_jobs(node, db, restarts):
    names = [str(n) for n in range(1500)]
    await queue_up(db, names)
    async with consume(db) as events:
        for n in range(1500):
            (await anext(events)).report("failed" if n % 7 == 0 else "retried")
    if restarts:
        await node.restart()
    found = [one.event.message_id async for one in db.group_events("t", "g", status="failed")]
    assert found == names[::7]


async def test_a_listing_refuses_what_it_cannot_select(db):
    with pytest.raises(InvalidArgument, match="failed or lost"):
        await listed(db, "succeeded")
    with pytest.raises(InvalidArgument, match="pass status="):
        await anext(db.group_events("t", "g", state="failed"))
    with pytest.raises(InvalidArgument, match="only one of state and status"):
        await anext(db.group_events("t", "g", state="running", status="failed"))


async def test_more_lost_jobs_than_one_note_holds_are_all_found(node, db, monkeypatch):
    monkeypatch.setattr(running, "_LOST_JOBS", 1)
    await queue_up(db, "abcde")
    async with node.library() as other, consume(other, reserves=True) as events:
        for name in "abcde":
            event = await start_acked(events)
            if name in "bd":
                event.report("succeeded")
    await trio.sleep(AWAY_S)
    assert await listed(db, "lost") == "ace"


async def test_a_listing_of_a_group_that_is_deleted_meanwhile_is_empty(node, db, monkeypatch):
    await queue_up(db, "a")
    async with consume(db) as events:
        (await anext(events)).report("failed")

    async def delete_first(_):
        async with node.library() as other:
            await other.delete_group("t", "g")

    monkeypatch.setattr(Holders, "inquire", delete_first)
    assert await listed(db, "failed") == ""
