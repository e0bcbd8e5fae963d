"""A story can wait for its job's end, on any node and through any outage."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.node.fired import leader_waits
from chronosdb.node.frontends.http import call, requests
from tests.node.frontends.http.support import STORY, G, pull, pulled, report, settle
from tests.support.http_api import Api, publish
from tests.support.secured import ADMIN_TOKEN, secured_cluster, token_of


@asynccontextmanager
async def waiter(api, status=200, **query):
    """Begin a wait, and yield a list that gets its response, at most a second after the block."""
    ended = []

    async def wait():
        ended.append(await api.get(STORY, status, **{"message_id": "e0", "wait": "60s"} | query))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.sleep(1)
        assert ended == []
        yield ended
        nursery.cancel_scope.deadline = trio.current_time() + 1
    assert ended


async def far_and_leader(nodes):
    """Create a topic of one partition, and return another node and its leader."""
    [name] = (await nodes.topic("t", 1)).leaders
    return next(one for one in nodes.running if one.name != name), nodes[name]


async def finish(api):
    await report(api, await pull(api, wait=20), "succeeded", result=7)


async def test_a_wait_returns_the_result_of_a_pending_job(api):
    await publish(api, 1, after=20)
    async with waiter(api) as ended:
        await finish(api)
    assert ended[0]["groups"][0]["result"] == 7


async def test_a_wait_that_runs_out_returns_the_unfinished_story(api):
    await pulled(api)
    began_s = trio.current_time()
    story = await api.get(STORY, message_id="e0", wait="15s")
    assert story["status"] == "running"
    assert story["has_ended"] is False
    assert trio.current_time() - began_s == pytest.approx(15, abs=0.1)


async def test_a_wait_in_one_group_ignores_the_others(api):
    await api.put("/topics/t/groups/idle")
    events = await pulled(api)
    async with waiter(api, group="g") as ended:
        await settle(api, "ack", events)
    assert [one["group"] for one in ended[0]["groups"]] == ["g"]


async def test_a_cancel_ends_a_wait(api):
    await publish(api, 1, after=3600)
    async with waiter(api) as ended:
        await api.delete("/topics/t/events/e0")
    assert ended[0]["status"] == "cancelled"


async def test_waiters_leave_room_for_other_requests(api, monkeypatch):
    monkeypatch.setattr(requests, "_REQUESTS_MAX", 1)
    events = await pulled(api)
    async with waiter(api), waiter(api):
        await settle(api, "ack", events)


async def test_a_waiter_too_many_is_refused(api, monkeypatch):
    monkeypatch.setattr(call, "_WAITERS_MAX", 1)
    events = await pulled(api)
    async with waiter(api):
        refusal = await api.get(STORY, 503, message_id="e0", wait="60s")
        await settle(api, "ack", events)
    assert "already wait" in refusal["detail"]


@pytest.mark.long
async def test_a_remote_leader_sends_word_and_is_not_polled(nodes, monkeypatch):
    far, leader = await far_and_leader(nodes)
    events = await pulled(Api(leader))
    stories = leader.node.service._backend.stories
    async with waiter(Api(far)) as ended:
        with monkeypatch.context() as patch:
            patch.delattr(type(stories), "story")
            await trio.sleep(20)
        await report(Api(leader), events, "failed")
    assert ended[0]["status"] == "failed"


@pytest.mark.long
@pytest.mark.parametrize("outage", ["kill", "stop", "cut_off"])
async def test_a_wait_outlasts_its_leader(nodes, outage):
    far, leader = await far_and_leader(nodes)
    await publish(Api(far), 1)
    async with waiter(Api(far)) as ended:
        await trio.sleep(15)
        if outage == "cut_off":
            nodes.cut_off(leader.name)
        else:
            await getattr(leader, outage)()
        await trio.sleep(10)
        await finish(Api(far))
    assert ended[0]["status"] == "succeeded"


@pytest.mark.long
@pytest.mark.parametrize("is_placed", [False, True])
@pytest.mark.parametrize("key", ["a", "b", "c"])
async def test_a_wait_follows_its_event_through_a_split(nodes, key, is_placed):
    far, _ = await far_and_leader(nodes)
    await publish(Api(far), 1, key=key)
    place = {"partition": 0, "offset": 0} if is_placed else {}
    async with nodes.library() as db, waiter(Api(far), **place) as ended:
        await db.split_topic("t", 4)
        await finish(Api(far))
    assert ended[0]["status"] == "succeeded"


@pytest.mark.long
async def test_a_stopping_node_answers_its_waiters(nodes):
    far, _ = await far_and_leader(nodes)
    await publish(Api(far), 1)
    async with waiter(Api(far)) as ended:
        await far.stop()
    assert ended[0]["has_ended"] is False


@pytest.mark.long
async def test_a_wait_for_an_unknown_group_fails_on_any_node(nodes):
    await nodes.topic("t", 1)
    await publish(Api(nodes.any), 1)
    with trio.fail_after(5):
        for node in nodes.running:
            await Api(node).get(STORY, 404, message_id="e0", group="absent", wait="60s")


@pytest.mark.long
@pytest.mark.parametrize("path", [G, "/topics/t"])
async def test_a_deletion_ends_a_remote_wait(nodes, path):
    far, leader = await far_and_leader(nodes)
    await Api(far).put(G)
    await publish(Api(far), 1)
    async with waiter(Api(far), 404, group="g"):
        await Api(leader).delete(path, 204)
        await trio.sleep(3)


@pytest.mark.long
async def test_a_waiter_loses_its_answer_with_its_grant(autojump_clock):
    async with secured_cluster(autojump_clock) as (nodes, admin):
        [name, *_] = (await nodes.wait_for_leaders()).leaders
        far = next(one for one in nodes.running if one.name != name)
        token = await token_of(admin, "app", "read:t")
        await publish(Api(far, token=ADMIN_TOKEN), 1)
        async with waiter(Api(far, token=token), 401):
            await admin.auth.revoke("app", "read:t")
            await finish(Api(far, token=ADMIN_TOKEN))


async def test_a_wait_that_the_leader_refuses_still_ends_with_its_job(api, monkeypatch):
    monkeypatch.setattr(leader_waits, "MAX_WAITERS", 0)
    events = await pulled(api)
    async with waiter(api) as ended:
        await settle(api, "ack", events)
    assert ended[0]["status"] == "succeeded"
