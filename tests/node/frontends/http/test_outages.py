"""A node that cannot serve a pull never answers that there is nothing to do (I31)."""

from functools import partial

import pytest
import trio

from tests.node.frontends.http.support import pull
from tests.support.http_api import Api, ids, publish

pytestmark = pytest.mark.long

PULL = "/topics/t/groups/g/pull"


@pytest.mark.parametrize("is_leader", [True, False])
@pytest.mark.parametrize("is_waiting", [True, False])
async def test_a_pull_fails_on_a_node_that_is_cut_off(nodes, is_leader, is_waiting):
    [leader] = (await nodes.topic("t", 1)).leaders
    node = next(one for one in nodes.running if (one.name == leader) == is_leader)
    await Api(node).post(PULL)

    async def cut_off():
        await trio.sleep(1)
        nodes.cut_off(node.name)
        await trio.sleep(4)

    async with trio.open_nursery() as nursery:
        if is_waiting:
            nursery.start_soon(cut_off)
        else:
            await cut_off()
        response = await Api(node).send("POST", PULL, json={"wait": "20s"})
    assert response.json().get("retryable") is True


async def test_a_pull_lists_the_partitions_behind_a_broken_link(nodes):
    leaders = (await nodes.topic("t", 3)).leaders
    controller = await nodes.raft_leader()
    near, far = (one for one in nodes.running if one is not controller)
    assert "unreachable" not in await Api(near).post(PULL)
    nodes.hosts.isolate(near.name, [far.name])
    await trio.sleep(5)
    assert (await Api(near).post(PULL))["unreachable"] == [leaders.index(far.name)]
    assert "unreachable" not in await Api(controller).post(PULL)


async def test_workers_on_one_node_do_not_wait_in_turn_behind_a_broken_link(nodes):
    await nodes.topic("t", 3)
    controller = await nodes.raft_leader()
    near, far = (one for one in nodes.running if one is not controller)
    await Api(near).post(PULL)
    nodes.hosts.isolate(near.name, [far.name])
    await trio.sleep(5)

    async def pull_as(member):
        worker = {"host": "h", "pid": 1, "member": member}
        answer = await Api(near).post(PULL, wait="50s", worker=worker, serial=1, received=0)
        assert answer["unreachable"]

    with trio.fail_after(7):
        async with trio.open_nursery() as nursery:
            for member in "abcdef":
                nursery.start_soon(pull_as, member)


async def with_a_silent_leader(nodes):
    """Publish to all partitions, and cut the link to one leader. Return the others' events too."""
    leaders = (await nodes.topic("t", 3)).leaders
    controller = await nodes.raft_leader()
    near, far = (one for one in nodes.running if one is not controller)
    api = Api(near)
    await api.post(PULL)
    events = await publish(api, 30)
    nodes.hosts.cut(far.name, near.name)
    return api, events, [one for one in events if leaders[one["partition"]] != far.name]


async def test_a_silent_leader_holds_up_one_pull_briefly_and_later_ones_not_at_all(nodes):
    api, _, others = await with_a_silent_leader(nodes)
    with trio.fail_after(0.6):
        assert sorted(ids(await pull(api, limit=99))) == sorted(ids(others))
    with trio.fail_after(0.2):
        later = await api.post(PULL)
    assert later["unreachable"]
    assert later["events"] == []


async def test_the_events_of_a_late_answer_come_again_without_losing_an_attempt(nodes):
    api, events, others = await with_a_silent_leader(nodes)
    await pull(api, limit=99)
    nodes.hosts.heal()
    again = await pull(api, limit=99, wait=1)
    assert sorted(ids(again + others)) == sorted(ids(events))
    assert {one["attempt"] for one in again} == {1}


@pytest.mark.parametrize("pause_s", [0.1, 15])
async def test_pulls_wait_for_a_leader_that_has_proved_to_be_slow(nodes, pause_s):
    api, events, others = await with_a_silent_leader(nodes)
    cuts = set(nodes.hosts._cut)
    await pull(api, limit=99)
    nodes.hosts.heal()
    await trio.sleep(pause_s)
    nodes.hosts.cut(*cuts.pop())

    async def heal_late():
        await trio.sleep(0.8)
        nodes.hosts.heal()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(heal_late)
        assert len(await pull(api, limit=99)) == len(events) - len(others)


async def test_a_slow_leader_that_has_fallen_silent_holds_up_only_one_pull(nodes):
    api, _, _ = await with_a_silent_leader(nodes)
    [cut] = nodes.hosts._cut
    await pull(api, limit=99)
    nodes.hosts.heal()
    await trio.sleep(15)
    nodes.hosts.cut(*cut)
    await pull(api, limit=99)
    with trio.fail_after(0.7):
        await pull(api, limit=99)


async def test_a_topic_that_cannot_commit_holds_up_no_other(nodes):
    leader = await nodes.raft_leader()
    entry, gone = (one for one in nodes.running if one is not leader)
    await nodes.topic("strict", 1, min_insync=3, acks=2)
    await nodes.topic("t", 1)
    async with nodes.library() as db:
        await db.cluster.transfer(leader.name, topic="strict")
        await db.cluster.transfer(leader.name, topic="t")
    await trio.sleep(5)
    await gone.kill()
    await trio.sleep(15)
    stalled = partial(Api(entry).send, "POST", "/topics/strict/events", json={"payload": ""})
    async with trio.open_nursery() as nursery:
        for _ in range(150):
            nursery.start_soon(stalled)
        await trio.sleep(0.5)
        with trio.fail_after(0.2):
            await publish(Api(entry), 1)
