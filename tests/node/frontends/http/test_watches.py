"""A watch ends when its worker should renew, and otherwise lasts."""

from functools import partial

import pytest
import trio

from chronosdb.node.groups.pulling import watcher
from tests.support.http_api import Api, everywhere, publish

GROUP = "/topics/t/groups/g"
ANN = {"host": "h", "pid": 1, "member": "ann"}
BOB = ANN | {"member": "bob"}


async def lease(api, worker):
    [event] = (await api.post(GROUP + "/pull", wait=1, worker=worker))["events"]
    return event


async def stop(api, event):
    await api.delete(f"/topics/t/events/{event['message_id']}", running=True)


async def watch(api, change=trio.lowlevel.checkpoint):
    """Make a change during Ann's watch. Return for how long it then went on, and its interval."""
    ends = []

    async def wait():
        answer = await api.post(GROUP + "/watch", wait="6s", worker=ANN)
        ends.append((trio.current_time(), answer["interval_ms"]))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.sleep(1.1)
        await change()
        changed_s = trio.current_time()
    [(ended_s, interval_ms)] = ends
    return ended_s - changed_s, interval_ms


@pytest.mark.long
@everywhere
async def test_a_stop_ends_only_the_watch_of_the_jobs_worker(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await publish(api, 2)
        own = await lease(api, ANN)
        other = await lease(api, BOB)
        await trio.sleep(2)  # The leaders without leases forget the pulls.
        assert (await watch(api, partial(stop, api, other)))[0] > 3
        lasted_s, interval_ms = await watch(api, partial(stop, api, own))
        assert lasted_s < 0.6
        assert interval_ms == 3000


async def test_a_stop_before_the_watch_ends_it_too(api):
    await publish(api, 1)
    await stop(api, await lease(api, ANN))
    assert (await watch(api))[0] < 0


async def test_a_reset_ends_a_watch(api):
    await publish(api, 1)
    await lease(api, ANN)
    assert (await watch(api, partial(api.post, GROUP + "/reset", to="earliest", force=True)))[
        0
    ] < 0.6


async def test_a_watch_does_not_keep_its_topic_from_being_deleted(api):
    await api.post(GROUP + "/pull", worker=ANN)
    await trio.sleep(3)
    assert (await watch(api, partial(api.delete, "/topics/t", 204)))[0] < 0.6


async def test_a_watch_beyond_the_limit_allows_no_interval(api, monkeypatch):
    monkeypatch.setattr(watcher, "MAX_LEASE_WATCHES", 1)
    await api.post(GROUP + "/pull", worker=ANN)

    async def second():
        assert await api.post(GROUP + "/watch", worker=BOB) == {"interval_ms": 0}

    await watch(api, second)
    assert await api.post(GROUP + "/watch", worker=BOB) == {"interval_ms": 3000}


@pytest.mark.long
async def test_a_silent_leader_ends_a_watch_without_an_interval(nodes):
    await nodes.topic("t", 3)
    controller = await nodes.raft_leader()
    near, far = (one for one in nodes.running if one is not controller)
    api = Api(near)
    await api.post(GROUP + "/pull", worker=ANN)
    await trio.sleep(2)

    async def cut():
        nodes.hosts.isolate(near.name, [far.name])

    lasted_s, interval_ms = await watch(api, cut)
    assert lasted_s <= 1
    assert interval_ms == 0
