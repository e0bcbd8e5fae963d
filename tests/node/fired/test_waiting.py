"""A caller can wait for a job's end. Every ending ends the wait, and no outage does."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import AuthError, ChronosError, NotFound, Timeout
from chronosdb.node.api.operations import waiting
from chronosdb.node.fired import leader_waits, locating
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.wal import DiskFull
from tests.node.fired.reporting import MOVES, STAYS, abandon, start_acked
from tests.node.fired.support import consume, queue_up
from tests.support.secured import secured_broker, token_of


@asynccontextmanager
async def waiter(db, name="a", **options):
    """Begin a wait, and yield a list that gets its story or its error."""
    ended = []

    async def wait():
        try:
            ended.append(await db.wait("t", name, **options))
        except ChronosError as error:
            ended.append(error)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.sleep(1)
        assert ended == []
        yield ended
        await trio.sleep(0.01)
        nursery.cancel_scope.cancel()


def waits(node):
    return node.node.service._backend.waits.local


async def test_a_wait_returns_the_result_of_a_pending_job(db):
    await db.publish("t", b"", message_id="a", after=60)
    async with waiter(db) as ended, consume(db) as events:
        (await anext(events)).report("succeeded", result=[1])
    assert ended[0].of("g").result == [1]


async def test_a_wait_for_a_job_that_has_ended_returns_at_once(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        await (await anext(events)).ack()
    assert (await db.wait("t", "a", timeout=0.01)).status == "succeeded"


async def test_a_background_ack_does_not_linger_while_somebody_waits(db):
    await queue_up(db, "a")
    async with consume(db) as events, waiter(db) as ended:
        (await anext(events)).ack_nowait()
    assert ended[0].status == "succeeded"


async def test_a_failed_attempt_does_not_end_a_wait_but_a_dead_letter_does(db):
    await queue_up(db, "a")
    async with consume(db) as events, waiter(db) as ended:
        await (await anext(events)).nack(5)
        event = await anext(events)
        assert ended == []
        await event.dead_letter("bad")
        await trio.sleep(0.5)
    assert ended[0].status == "failed"


async def test_an_early_ack_does_not_end_a_wait_but_a_loss_does(node, db):
    await queue_up(db, "a")
    async with waiter(db) as ended:
        await abandon(node)
        await trio.sleep(5)
        assert ended == []
        await trio.sleep(10)
    assert ended[0].status == "lost"


async def let_expire(_db):
    await trio.sleep(100)


ENDS = {
    "cancel": (60, lambda db: db.cancel("t", "a"), "cancelled"),
    "replace": (
        60,
        lambda db: db.publish("t", b"", message_id="a", key="k", replace=True),
        "cancelled",
    ),
    "withdraw": (0, lambda db: db.cancel("t", "a", queued=True), "cancelled"),
    "expire": (5, let_expire, "expired"),
    "reset": (0, lambda db: db.reset_group("t", "g", to="latest"), "skipped"),
    "erase pending": (60, lambda db: db.erase("t", key="k"), NotFound),
    "erase fired": (0, lambda db: db.erase("t", key="k"), NotFound),
    "delete group": (0, lambda db: db.delete_group("t", "g"), NotFound),
    "delete topic": (0, lambda db: db.delete_topic("t"), NotFound),
}


@pytest.mark.parametrize("how", ENDS)
async def test_every_other_ending_ends_a_wait(node, db, how):
    after, end, expected = ENDS[how]
    await db.create_group("t", "g")
    await db.publish("t", b"", message_id="a", key="k", after=after, expires_after=90)
    async with waiter(db, group="g") as ended:
        await end(db)
        await trio.sleep(0.5)
    assert getattr(ended[0], "status", type(ended[0])) == expected
    assert waits(node).count == 0


async def test_without_a_group_every_group_must_end(db):
    await queue_up(db, "a")
    await db.create_group("t", "other")
    async with waiter(db) as ended, consume(db) as events:
        await (await anext(events)).ack()
        assert (await db.wait("t", "a", group="g")).status == "succeeded"
        assert ended == []
        async with consume(db, "other") as others:
            (await anext(others)).report("failed")
    assert ended[0].status == "failed"


async def test_a_wait_follows_a_job_that_is_retried_under_its_id(db):
    await queue_up(db, "a")
    async with consume(db) as events, waiter(db) as ended, waiter(db, place=(0, 0)) as first:
        event = await anext(events)
        await db.publish("t", b"", message_id="a", key="k", after=5, replace=True)
        event.report("retried")
        (await anext(events)).report("succeeded", result=2)
    assert ended[0].of("g").result == 2
    assert first[0].status == "retried"


async def test_a_wait_follows_a_retried_dead_letter(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        await (await anext(events)).dead_letter("bad")
        await trio.sleep(1)
        await db.dlq.retry("t")
        async with waiter(db) as ended:
            await trio.sleep(0.3)
            (await anext(events)).report("succeeded", result=2)
    assert ended[0].of("g").result == 2


@pytest.mark.parametrize("options", [{}, {"group": "typo"}, {"place": (0, 7)}], ids=str)
async def test_a_wait_for_what_does_not_exist_fails_at_once(db, options):
    await queue_up(db, "a")
    with pytest.raises(NotFound):
        await db.wait("t", "a" if options else "none", timeout=1, **options)


async def test_a_timeout_frees_the_nodes_waiter(node, db):
    await queue_up(db, "a")
    with pytest.raises(Timeout, match="not known to have ended after 100 s"):
        await db.wait("t", "a", timeout=100)
    await trio.sleep(0.1)
    assert waits(node).count == 0


@pytest.mark.parametrize("limit", [(leader_waits, "MAX_WAITERS"), (waiting, "MAX_SESSION_WAITS")])
async def test_waiters_are_bounded_and_those_beyond_the_limit_still_end(
    node, db, monkeypatch, limit
):
    monkeypatch.setattr(*limit, 1)
    await queue_up(db, "a")
    async with waiter(db) as first, waiter(db) as second, consume(db) as events:
        assert waits(node).count == 1
        await (await anext(events)).ack()
        await trio.sleep(10)
    assert [one.status for one in first + second] == ["succeeded"] * 2


@pytest.mark.parametrize("how", ["stop", "crash"])
async def test_a_wait_outlasts_a_long_outage(node, db, how):
    await queue_up(db, "a")
    async with waiter(db) as ended:
        await getattr(node, how)()
        await trio.sleep(100)
        await node.start()
        await trio.sleep(10)
        assert ended == []
        async with consume(db) as events:
            await (await anext(events)).ack()
    assert ended[0].status == "succeeded"


@pytest.mark.long
@pytest.mark.parametrize("key", [STAYS, MOVES])
async def test_a_wait_follows_its_event_through_a_split(db, key):
    await queue_up(db, "a", key)
    async with waiter(db, place=(0, 0)) as ended:
        await db.split_topic("t", 4)
        await trio.sleep(5)
        async with consume(db, reserves=True) as events:
            (await start_acked(events)).report("succeeded", result=1)
    assert ended[0].of("g").result == 1


@pytest.mark.long
@pytest.mark.parametrize("how", ["kill", "stop", "cut off"])
async def test_a_wait_follows_the_leader(nodes, how):
    name = (await nodes.topic(partitions=1)).leaders[0]
    async with nodes.library(timeout_s=30) as db:
        await queue_up(db, "a")
        async with waiter(db) as ended:
            if how == "cut off":
                nodes.cut_off(name)
            else:
                await getattr(nodes[name], how)()
            await trio.sleep(20)
            assert ended == []
            async with consume(db) as events:
                await (await anext(events)).ack()
            await trio.sleep(1)
    assert ended[0].status == "succeeded"


@pytest.mark.parametrize("result", [None, {"sum": "é"}])
@pytest.mark.parametrize("is_moved", [False, True])
async def test_a_short_wait_tells_the_same_story_without_reading(db, monkeypatch, result, is_moved):
    await db.publish("t", b"x", message_id="a", key="k", after=100 * is_moved)
    await db.reschedule("t", "a")
    async with consume(db) as events:
        event = await anext(events)
        with monkeypatch.context() as patch:
            patch.delattr(leader_waits.LeaderWaits, "_step")
            async with waiter(db, group="g") as ended:
                event.report("succeeded", result=result)
    assert ended == [await db.story("t", "a", group="g")]


@pytest.mark.parametrize("first", ["nack", "dead_letter"])
async def test_a_short_wait_keeps_a_failure_that_comes_during_it(db, first):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        async with waiter(db, group="g") as ended:
            await getattr(event, first)(reason="no")
            if first == "nack":
                await (await anext(events)).ack()
            await trio.sleep(5)
    assert [one.reason for one in ended[0].of("g").failures] == ["no"]


async def test_a_short_wait_can_be_given_up(node, db):
    await queue_up(db, "a")
    async with consume(db) as events:
        await anext(events)
        async with node.library() as other, waiter(other, group="g"):
            assert waits(node).count == 1
        await trio.sleep(1)
        assert waits(node).count == 0


async def test_a_waiter_loses_its_answer_with_its_grant(clock):
    async with secured_broker(clock) as (node, admin):
        await queue_up(admin, "a")
        token = await token_of(admin, "ann", "read:t")
        async with node.library(token=token) as db, waiter(db) as ended:
            await admin.auth.revoke("ann", "read:t")
            async with consume(admin) as events:
                (await anext(events)).report("succeeded", result="secret")
            await trio.sleep(5)
    assert isinstance(ended[0], AuthError)


async def test_a_wait_that_begins_in_an_outage_finds_its_job_afterwards(node, db):
    await queue_up(db, "a")
    await node.crash()
    async with waiter(db) as ended:
        await trio.sleep(60)
        await node.start()
        await trio.sleep(10)
        async with consume(db) as events:
            await (await anext(events)).ack()
    assert ended[0].status == "succeeded"


async def test_an_unexpected_error_fails_only_its_wait(node, db, monkeypatch, caplog):
    async def fail(*_):
        raise ZeroDivisionError

    await queue_up(db, "a")
    with monkeypatch.context() as patch:
        patch.setattr(type(waits(node)), "_step", fail)
        with pytest.raises(ChronosError, match="see the node's log"):
            await db.wait("t", "a")
    assert "ZeroDivisionError" in caplog.text
    caplog.clear()
    async with waiter(db) as ended, consume(db) as events:
        await (await anext(events)).ack()
    assert ended[0].status == "succeeded"


@pytest.mark.parametrize(
    ("how", "status"), [("dead letter", "failed"), ("stop", "terminated"), ("pause", "succeeded")]
)
async def test_a_wait_for_a_running_job_ends_with_its_story(db, how, status):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        async with waiter(db, group="g") as ended:
            if how == "dead letter":
                await event.dead_letter("bad")
            elif how == "stop":
                await db.cancel("t", "a", running=True)
                event.report("terminated")
            else:
                await db.pause_group("t", "g")
                await event.ack()
            await trio.sleep(1)
    assert ended[0].status == status
    assert ended[0].groups == (await db.story("t", "a", group="g")).groups


async def test_a_wait_for_a_job_that_fired_long_ago_gets_its_own_result(db):
    names = [str(n) for n in range(locating.RECENT_RECORDS)]
    for name in "a", *names:
        await queue_up(db, [name])
    async with consume(db) as events, waiter(db, group="g") as ended:
        for _ in range(len(names) + 1):
            event = await anext(events)
            event.report("succeeded", result=event.message_id)
    assert ended[0].of("g").result == "a"


async def test_a_wait_that_is_given_up_during_a_read_leaves_nothing(node, db, monkeypatch):
    step = type(waits(node))._step

    async def slow_step(*arguments):
        await trio.sleep(5)
        return await step(*arguments)

    monkeypatch.setattr(type(waits(node)), "_step", slow_step)
    await queue_up(db, "a")
    async with waiter(db):
        assert waits(node).count == 1
    await trio.sleep(10)
    assert waits(node).count == 0
    assert not waits(node)._watches


async def test_a_wait_does_not_fail_for_want_of_memory_for_its_answer(db, monkeypatch):
    await queue_up(db, "a")
    async with consume(db) as events, waiter(db) as ended:
        with monkeypatch.context() as patch:
            patch.setattr(Budget, "is_tight", True)
            await (await anext(events)).ack()
            await trio.sleep(0.01)
        await trio.sleep(5)
    assert ended[0].status == "succeeded"


async def test_a_wait_ends_at_a_retry_whose_job_was_not_sent_again(db):
    await queue_up(db, "a")
    async with waiter(db) as ended, consume(db) as events:
        (await anext(events)).report("retried")
    assert ended[0].status == "retried"


async def test_a_wait_for_a_job_with_an_expiry_ends_with_its_result(db):
    await db.publish("t", b"", message_id="a", expires_after=90)
    async with consume(db) as events:
        event = await anext(events)
        async with waiter(db, group="g") as ended:
            event.report("succeeded", result=7)
    assert ended[0].of("g").result == 7


async def test_a_wait_for_a_running_job_ends_at_a_reset(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        await anext(events)
        async with waiter(db, group="g") as ended:
            await db.reset_group("t", "g", to="latest", force=True)
            await trio.sleep(1)
    assert ended[0].status == "skipped"


async def test_a_wait_outlasts_a_read_that_the_log_refuses(node, db, monkeypatch):
    async def fail(*_):
        raise DiskFull("no space")

    await queue_up(db, "a")
    step = type(waits(node))._step
    monkeypatch.setattr(type(waits(node)), "_step", fail)
    async with waiter(db) as ended, consume(db) as events:
        monkeypatch.setattr(type(waits(node)), "_step", step)
        await (await anext(events)).ack()
        await trio.sleep(5)
    assert ended[0].status == "succeeded"
