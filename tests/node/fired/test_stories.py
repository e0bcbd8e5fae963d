"""An event's outcome in each group, the lists of running and retrying events, and retrying now."""

import pytest
import trio

from chronosdb.client import Event, InvalidArgument, NotFound, Worker
from tests.node.fired.support import anywhere, consume, key_error, on_one_node, outcome, states
from tests.support.http_api import everywhere, ids, publish

G = "/topics/t/groups/g"
HOUR_S = 3600


async def listed(db, state=None):
    return sorted([one.event.message_id async for one in db.group_events("t", "g", state=state)])


@anywhere
async def test_a_story_follows_an_event_through_its_dead_letter_to_its_ack(autojump_clock, start):
    async with start(autojump_clock, max_attempts=2) as db, consume(db) as events:
        assert await db.story("t", "a") is None
        await db.publish("t", b"p", message_id="a", key="k", after=1)
        story = await db.story("t", "a")
        assert story.event.state == "pending"
        assert story.position is None
        assert story.groups == []
        await trio.sleep(2)
        story = await db.story("t", "a")
        assert story.event.state == "fired"
        assert story.position == 0
        assert story.of("g").state == "waiting"
        assert 0 <= story.fired_ts - story.event.schedule_ts < 10

        event = await anext(events)
        now = await outcome(db)
        assert now.state == "running"
        assert now.attempt == 1
        [member] = (await db.group("t", "g")).members
        assert (now.worker.host, now.worker.pid) == (member.host, member.pid) == ("library-host", 7)

        await event.nack(HOUR_S, error=key_error())
        now = await outcome(db)
        [failure] = now.failures
        assert now.state == "retrying"
        assert now.attempt == 2
        assert failure.reason == "KeyError: 'template'"
        assert abs(now.next_ts - failure.failed_ts - HOUR_S * 1000) < 10
        assert failure.error_type == "KeyError"
        assert failure.worker.host == "library-host"
        assert failure.error_place.endswith(" in render")

        assert await db.retry_now("t", "g", ids=["a", "unknown"]) == 1
        await (await events.receive(1)).nack(error=key_error())
        await trio.sleep(3)
        now = await outcome(db)
        letter = await db.dlq.inspect("t", "a")
        assert now.state == "dead"
        assert now.letter_id == letter.id
        assert now.letter_state == "listed"
        assert letter.traceback == failure.traceback
        assert letter.meta == {}

        await db.dlq.retry("t")
        event = await anext(events)
        assert event.meta == {}
        assert await listed(db, "running") == ["a"]
        await event.nack(HOUR_S)
        assert await db.retry_now("t", "g", ids=["a"]) == 1
        await (await events.receive(1)).ack()
        now = await outcome(db)
        assert now.state == "acked"
        assert [one.attempt for one in now.failures] == [1, 2, 3]


@pytest.mark.parametrize("restart", ["stop", "crash", "rebuild"])
async def test_each_group_has_its_own_outcome_after_a_restart(node, restart):
    async with node.library() as db:
        await db.publish("t", b"", message_id="a", expires_after=10)
        async with consume(db, "acks") as acks, consume(db, "rejects") as rejects:
            await (await anext(acks)).ack()
            await (await anext(rejects)).dead_letter("no", error=key_error())
        async with consume(db, "late", start="latest"):
            await trio.sleep(11)
        async with consume(db, "slow"):
            await trio.sleep(1)
        await db.dlq.purge("t")
        before = await db.story("t", "a")
        expected = {"acks": "acked", "rejects": "dead", "late": "skipped", "slow": "expired"}
        assert await states(db) == expected
        assert before.of("rejects").letter_state == "purged"
    await (node.crash() if restart == "crash" else node.stop())
    with pytest.MonkeyPatch.context() as patch:
        if restart == "rebuild":
            patch.setattr("chronosdb.node.partition.views.state._VIEWS_VERSION", 99)
        await node.start()
        async with node.library() as db:
            assert await db.story("t", "a") == before


async def test_a_reset_starts_the_story_anew(autojump_clock):
    async with on_one_node(autojump_clock) as db:
        await db.publish("t", b"", message_id="a")
        async with consume(db) as events:
            await (await anext(events)).dead_letter()
        await trio.sleep(1)
        await db.reset_group("t", "g", to="earliest")
        assert await states(db) == {"g": "waiting"}
        async with consume(db) as events:
            await (await anext(events)).ack()
        now = await outcome(db)
        assert now.state == "acked"
        assert now.failures == []


async def test_the_last_ten_failures_are_kept(autojump_clock):
    async with on_one_node(autojump_clock) as db, consume(db) as events:
        await db.publish("t", b"", message_id="a")
        for n in range(25):
            await (await anext(events)).nack(0, f"wait {n}", counts=False)
        failures = (await outcome(db)).failures
        assert [one.reason for one in failures] == [f"wait {n}" for n in range(15, 25)]
        assert not any(one.counts for one in failures)


async def test_a_timeout_shows_where_the_handler_was(autojump_clock):
    worker = Worker()

    async def ask_the_bank():
        await trio.sleep_forever()

    @worker.handler("t", group="g", timeout=1)
    async def charge(_event):
        await ask_the_bank()

    async with on_one_node(autojump_clock, max_attempts=1) as db, worker.running(db):
        await db.publish("t", b"", message_id="a")
        await trio.sleep(3)
        [failure] = (await outcome(db)).failures
    assert failure.error_type == "TimeoutError"
    assert failure.error_place.endswith(" in ask_the_bank")


@pytest.mark.long
@anywhere
async def test_lists_tell_running_from_buffered_and_retrying(autojump_clock, start):
    async with start(autojump_clock) as db, consume(db, credits=1000) as events:
        await db.publish_many("t", [Event(payload=b"", message_id=f"e{n}") for n in range(400)])
        taken = [await anext(events) for _ in range(350)]
        for event in taken[3:]:
            await event.nack(HOUR_S, f"bad {event.message_id}", error=ValueError("x" * 2000))
        names = [event.message_id for event in taken]
        assert await listed(db, "running") == sorted(names[:3])
        assert await listed(db, "retrying") == sorted(names[3:])
        assert await listed(db) == sorted(names)
        async for one in db.group_events("t", "g", state="retrying"):
            assert one.outcome.failures[0].reason == f"bad {one.event.message_id}"
        assert await db.retry_now("t", "g") == 347
        assert len([await events.receive(1) for _ in range(397)]) == 397
        assert await listed(db, "retrying") == []


async def test_a_retry_made_due_without_members_survives_a_crash(node, db):
    await db.publish("t", b"", message_id="a")
    async with consume(db) as events:
        await (await anext(events)).nack(HOUR_S)
    for act in (listed, lambda db: db.retry_now("t", "g")):
        await node.crash()
        await node.start()
        assert await act(db) in (["a"], 1)
    await node.crash()
    await node.start()
    async with consume(db) as events:
        assert (await events.receive(1)).attempt == 2


async def test_bad_arguments_are_refused(autojump_clock):
    async with on_one_node(autojump_clock) as db:
        with pytest.raises(NotFound, match="group"):
            await listed(db)
        with pytest.raises(NotFound, match="group"):
            await db.retry_now("t", "g")
        with pytest.raises(InvalidArgument, match="running"):
            await listed(db, "dead")
        with pytest.raises(TypeError, match="list of ids"):
            await db.retry_now("t", "g", ids="a")


@pytest.mark.long
@everywhere
async def test_stories_lists_and_retries_over_http(autojump_clock, start):
    async with start(autojump_clock, backoff_ms=60_000) as (api, _):
        await publish(api, 6)
        pulled = (await api.post(G + "/pull", limit=6, wait=1))["events"]
        stack = "TypeError: <b>\n" + "    at frame\n" * 2000 + "    at last"
        await api.post(G + "/nack", 204, receipts=[e["receipt"] for e in pulled[1:]], reason=stack)
        story = await api.get("/topics/t/story", message_id=pulled[1]["message_id"])
        [now] = story["groups"]
        assert story["state"] == "fired"
        assert now["state"] == "retrying"
        assert now["attempt"] == 2
        assert now["failures"][0]["traceback"].endswith("    at frame\n    at last")
        assert ids(await api.pages(G + "/events", state="running")) == ids(pulled[:1])
        retrying = await api.pages(G + "/events", state="retrying", limit=2)
        assert sorted(ids(retrying)) == sorted(ids(pulled[1:]))
        assert (await api.post(G + "/retry", ids=ids(pulled[:2])))["count"] == 1
        assert ids((await api.post(G + "/pull", limit=6, wait=1))["events"]) == ids(pulled[1:2])
        assert (await api.post(G + "/retry", all=True))["count"] == 4
        await api.post(G + "/retry", 400)
        await api.get("/topics/t/story", 404, message_id="unknown")
        await api.get("/topics/t/groups/unknown/events", 404)


@anywhere
async def test_an_outcome_tells_whether_its_group_is_paused(clock, start):
    async with start(clock) as db:
        await db.publish("t", b"", message_id="a")
        await db.create_group("t", "other")
        async with consume(db) as events:
            await (await anext(events)).nack(HOUR_S)
        await db.pause_group("t", "g")
        await trio.sleep(1)
        story = await db.story("t", "a")
        assert {one.group: one.paused for one in story.groups} == {"g": True, "other": False}
        assert [one.outcome.paused async for one in db.group_events("t", "g")] == [True]
