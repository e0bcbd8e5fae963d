"""A node that cannot serve a pull never answers that there is nothing to do (I31)."""

import pytest
import trio

from tests.support.http_api import Api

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

    async def pull(member):
        worker = {"host": "h", "pid": 1, "member": member}
        answer = await Api(near).post(PULL, wait="50s", worker=worker, serial=1, received=0)
        assert answer["unreachable"]

    with trio.fail_after(7):
        async with trio.open_nursery() as nursery:
            for member in "abcdef":
                nursery.start_soon(pull, member)
