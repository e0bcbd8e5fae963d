"""Pulling and settling events, with each request sent to another node."""

import pytest
import trio

from chronosdb.node.frontends.http import call
from chronosdb.node.partition.delivering.dispatcher import Dispatcher
from tests.node.frontends.http.support import LETTERS, G, lag, pull, settle
from tests.support.http_api import Api, cluster_api, everywhere, ids, publish, standalone_api
from tests.support.in_process import broker

ANN = {"host": "ann", "pid": 1}
BOB = {"host": "bob", "pid": 2}


@pytest.mark.long
@everywhere
async def test_competing_workers_receive_each_event_once_and_on_time(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        received = []

        async def work():
            while events := await pull(api, limit=3, wait=2):
                now_ms = (await api.get("/whoami"))["now_ms"]
                assert len(events) <= 3
                assert all(0 <= now_ms - event["schedule_ts"] < 50 for event in events)
                received.extend(events)
                await settle(api, "ack", events)

        published = await publish(api, 30, after=lambda n: 1.3 + n // 10 * 0.37)
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(work)
        assert sorted(ids(received)) == sorted(ids(published))
        assert await lag(api) == 0


@pytest.mark.long
@everywhere
async def test_a_backlog_in_one_partition_starves_no_other(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await publish(api, 150)
        assert {(await pull(api))[0]["partition"] for _ in range(25)} == {0, 1, 2}


@pytest.mark.long
@everywhere
async def test_a_lease_lasts_until_its_extended_deadline(autojump_clock, start):
    async with start(autojump_clock, ack_timeout_ms=1000, backoff_ms=1) as (api, _):
        await publish(api, 1)
        first = await pull(api)
        await settle(api, "extend", first, lease="3s")
        await trio.sleep(2.5)
        assert await pull(api) == []
        assert (await pull(api, wait=1))[0]["attempt"] == 2
        refusal = await settle(api, "nack", first, 409)
        assert refusal["details"] == {"lost": [first[0]["receipt"]]}
        await settle(api, "ack", first)
        assert await lag(api) == 0


async def outcome(api, message_id="e0"):
    return (await api.get("/topics/t/story", message_id=message_id))["groups"][0]


@pytest.mark.long
@everywhere
@pytest.mark.parametrize(("started", "attempt"), [(False, 1), (True, 2)])
async def test_a_released_event_returns_without_a_failure(autojump_clock, start, started, attempt):
    async with start(autojump_clock, max_attempts=1) as (api, _):
        await publish(api, 1)
        await settle(api, "release", await pull(api), started=started)
        assert [event["attempt"] for event in await pull(api)] == [attempt]
        assert (await outcome(api))["failures"] == []


@pytest.mark.long
@pytest.mark.parametrize("mode", ["shared", "keyed", "fair"])
async def test_released_events_keep_their_order(api, mode):
    await publish(api, 5, key="k")
    await settle(api, "release", (await pull(api, mode=mode, limit=3))[::-1])
    received = []
    while events := await pull(api):
        received += events
        await settle(api, "ack", events)
    assert ids(received) == [f"e{n}" for n in range(5)]


@pytest.mark.parametrize(
    ("verb", "more"), [("release", {}), ("nack", {}), ("extend", {"lease": 9})]
)
async def test_a_worker_cannot_change_a_lease_that_another_now_has(api, verb, more):
    await publish(api, 1)
    await settle(api, "release", first := await pull(api, worker=ANN), worker=ANN)
    assert await pull(api, worker=BOB) == first
    await settle(api, verb, first, 409, worker=ANN, **more)
    await settle(api, verb, first, worker=BOB, **more)


@pytest.mark.long
@everywhere
async def test_a_story_names_the_worker_of_each_attempt(autojump_clock, start):
    async with start(autojump_clock, ack_timeout_ms=1000, backoff_ms=1) as (api, _):
        await publish(api, 1)
        await settle(api, "nack", await pull(api, worker=ANN))
        await pull(api, worker=BOB, wait=5)  # Its lease runs out.
        await settle(api, "nack", await pull(api, wait=5))
        await pull(api, worker=ANN, wait=5)
        story = await outcome(api)
        assert story["worker"] == ANN | {"client": "http", "member": ""}
        assert [one["worker"]["host"] for one in story["failures"]] == ["ann", "bob", ""]


@pytest.mark.long
async def test_a_running_event_keeps_its_worker_while_many_others_finish(api):
    await publish(api, 2001, key="k")
    await pull(api, worker=ANN)
    while events := await pull(api, worker=BOB, limit=1000):
        await settle(api, "ack", events)
    assert (await outcome(api))["worker"]["host"] == "ann"


async def test_a_late_ack_does_not_free_a_key_that_another_worker_handles(autojump_clock):
    async with standalone_api(autojump_clock, ack_timeout_ms=1000, backoff_ms=1) as (api, _):
        await publish(api, 2, key="k")
        late = await pull(api, mode="keyed", limit=9)
        current = await pull(api, wait=5)
        assert ids(late) == ids(current) == ["e0"]
        await settle(api, "ack", late)
        assert await pull(api) == []
        await settle(api, "ack", current)
        assert ids(await pull(api)) == ["e1"]


async def test_a_receipt_is_void_in_another_group_and_after_a_reset(api):
    await publish(api, 1)
    old = await pull(api)
    await settle(api, "ack", (await api.post(G + "2/pull"))["events"], 400)
    await trio.sleep(0.01)
    await api.post(G + "/reset", to="earliest", force=True)
    assert ids(await pull(api)) == ["e0"]
    for verb in ("ack", "nack"):
        await settle(api, verb, old, 409)
    assert await lag(api) == 1


@pytest.mark.long
@everywhere
async def test_an_abandoned_poll_leases_nothing_and_leaves_the_group(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        with trio.move_on_after(0.5):
            await pull(api, wait=60)
        await publish(api, 9)
        await settle(api, "ack", events := await pull(api, limit=99))
        assert [event["attempt"] for event in events] == [1] * 9
        await trio.sleep(2.5)
        await api.delete(G, 204)
        await settle(api, "ack", events, 404)
        await api.delete("/topics/t", 204)


@pytest.mark.long
async def test_acks_and_publishes_survive_a_failover(autojump_clock):
    async with cluster_api(autojump_clock) as (before, nodes):
        await publish(before, 12)
        events = await pull(before, limit=12)
        await nodes[nodes.any.view.topics["t"].leaders[0]].kill()
        api = Api(*nodes.running)
        await settle(api, "ack", events)
        new = (await publish(api, 24))[12:]
        assert sorted(ids(await pull(api, limit=99))) == sorted(ids(new))


@pytest.mark.soak
async def test_a_long_poll_outlasts_a_failover(autojump_clock):
    async with cluster_api(autojump_clock) as (_, nodes), trio.open_nursery() as nursery:
        leader = nodes[(await nodes.topic("u", 1)).leaders[0]]
        api = Api(*(node for node in nodes.running if node is not leader))

        async def kill():
            await trio.sleep(11)
            await leader.kill()

        await api.post("/topics/u/events", message_id="a", payload="", after=12)
        nursery.start_soon(kill)
        assert ids((await api.post("/topics/u/groups/g/pull", wait=30))["events"]) == ["a"]


async def test_a_restart_keeps_acks_and_redelivers_the_rest(api, node):
    await publish(api, 9)
    events = await pull(api, limit=9)
    await settle(api, "ack", events[:3])
    await node.crash()
    await node.start()
    await settle(api, "ack", events[3:6])
    assert sorted(ids(await pull(api, limit=9, wait=6))) == sorted(ids(events[6:]))


async def test_python_consumers_share_a_group_unless_it_is_ordered(api, db):
    await publish(api, 1)
    held = await pull(api)
    await api.post(G + "/pull", 409, mode="keyed")
    async with db.consume("t", group="g", mode="shared") as events, db.consume("t", group="g2"):
        await settle(api, "nack", held, delay=0)
        assert (await events.receive(timeout=1)).attempt == 2
        assert "'ordered'" in (await api.post(G + "2/pull", 409))["detail"]


@pytest.mark.long
@everywhere
async def test_dead_letters_are_listed_retried_and_purged(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        assert await api.pages(LETTERS, "dead_letters") == []
        await publish(api, 9, meta={"reason": "mine"})
        events = await pull(api, limit=9)
        await settle(api, "nack", events[:4], dead_letter=True, reason="<a>")
        await settle(api, "nack", events[4:], dead_letter=True, reason="b")
        await trio.sleep(1)
        letters = await api.pages(LETTERS, "dead_letters", limit=3, reason="<a>")
        assert [letter["meta"] for letter in letters] == [{"reason": "mine"}] * 4
        for dry_run in (True, False):
            assert (await api.post(LETTERS + "/retry", reason="<a>", dry_run=dry_run))["count"] == 4
        assert sorted(ids(await pull(api, limit=9))) == sorted(ids(events[:4]))
        assert (await api.post(LETTERS + "/purge", ids=[]))["count"] == 0
        assert (await api.post(LETTERS + "/purge", ids=ids(events[4:8])))["count"] == 4
        [left] = await api.pages(LETTERS, "dead_letters")
        assert left["failure"]["message_id"] == events[8]["message_id"]


@pytest.mark.long
async def test_a_continued_retry_leaves_letters_that_failed_again(api, monkeypatch):
    async def fail_all():
        await settle(api, "nack", await pull(api, limit=1000), dead_letter=True)
        await trio.sleep(1)

    await publish(api, 300, key="k")
    await fail_all()
    monkeypatch.setattr(call, "_WORK_S", 0)
    retried = 0
    cursor = ""
    while cursor is not None and retried <= 300:
        done = await api.post(LETTERS + "/retry", all=True, cursor=cursor)
        retried = retried + done["count"]
        cursor = done["next"]
        await fail_all()
    assert retried == 300
    await api.post(LETTERS + "/retry", 400, all=True, cursor="1.")


@pytest.mark.parametrize("dead_letter", [False, True])
async def test_a_long_reason_is_shortened(autojump_clock, dead_letter):
    reason = "Error: refused 💥\n" + "    at send (/srv/app/transport.js:41:13)\n" * 500
    async with standalone_api(autojump_clock, max_attempts=1) as (api, _):
        await publish(api, 1, message_id=7)
        [event] = (await api.post("/topics/t/groups/g/pull", wait=5))["events"]
        nack = {"receipts": [event["receipt"]], "reason": reason, "dead_letter": dead_letter}
        await api.post("/topics/t/groups/g/nack", 204, **nack)
        await trio.sleep(1)
        [letter] = await api.pages("/topics/t/dead-letters", "dead_letters")
        assert letter["failure"]["reason"] == reason[:1024]
        assert (await api.post(LETTERS + "/purge", ids=[7]))["count"] == 1


@pytest.mark.long
async def test_a_pull_asks_only_the_partitions_that_have_events(autojump_clock, monkeypatch):
    asked = set()

    def has_work(dispatcher, group, real=Dispatcher.has_work):
        asked.add(dispatcher)
        return real(dispatcher, group)

    async with broker(autojump_clock) as node:
        api = Api(node)
        await api.put("/topics/t", partitions=12)
        await pull(api)
        monkeypatch.setattr(Dispatcher, "has_work", has_work)
        await publish(api, 1, after=1)
        assert len(await pull(api, limit=9, wait=2)) == 1
    assert len(asked) == 1


async def test_small_pulls_share_turns_again_after_they_have_queued_behind_large_ones(
    autojump_clock,
):
    turns = 0
    received = []

    async def pull_repeatedly(times, limit):
        for _ in range(times):
            received.extend(await pull(api, limit=limit))

    async with broker(autojump_clock) as node:
        api = Api(node)
        await api.put("/topics/t", partitions=1)
        await pull(api)
        await publish(api, 400)
        await pull_repeatedly(1, 1)
        async with trio.open_nursery() as nursery:
            for times, limit in [(2, 40), *[(10, 1)] * 30]:
                nursery.start_soon(pull_repeatedly, times, limit)
            while nursery.child_tasks and turns < 1000:
                await trio.lowlevel.checkpoint()
                turns += 1
    assert len(set(ids(received))) == 381
    assert turns < len(received) / 2
