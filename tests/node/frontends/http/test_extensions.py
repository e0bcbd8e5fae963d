"""An extension with a `wait` covers many partitions, of which none holds up another."""

import pytest
import trio

from tests.support.http_api import Api, everywhere, publish

GROUP = "/topics/t/groups/g"


async def lease(api, count):
    await publish(api, count)
    events = []
    while len(events) < count:
        events += (await api.post(GROUP + "/pull", limit=count, wait=1))["events"]
    return events


async def extend(api, status, events, wait="500ms"):
    receipts = [event["receipt"] for event in events]
    return await api.post(GROUP + "/extend", status, receipts=receipts, lease="1m", wait=wait)


@pytest.mark.long
@everywhere
async def test_the_leases_of_all_partitions_are_extended(autojump_clock, start):
    async with start(autojump_clock, ack_timeout_ms=3000) as (api, _):
        events = await lease(api, 12)
        await extend(api, 204, events)
        await trio.sleep(5)
        await extend(api, 204, events)


@pytest.mark.long
async def test_a_silent_leader_delays_no_news_of_other_partitions(nodes):
    leaders = (await nodes.topic("t", 3)).leaders
    controller = await nodes.raft_leader()
    near, far = (one for one in nodes.running if one is not controller)
    api = Api(near)
    events = await lease(api, 12)
    acked, stopped, *_ = (one for one in events if leaders[one["partition"]] != far.name)
    await api.post(GROUP + "/ack", 204, receipts=[acked["receipt"]])
    await api.delete(f"/topics/t/events/{stopped['message_id']}", running=True)
    nodes.hosts.isolate(near.name, [far.name])
    began_s = trio.current_time()
    assert (await extend(api, 503, events))["details"] == {
        "unreachable": [leaders.index(far.name)],
        "lost": [acked["receipt"]],
        "stop": [stopped["receipt"]],
    }
    assert trio.current_time() - began_s < 0.6


async def test_a_wait_of_zero_is_refused(api):
    assert "wait must" in (await extend(api, 400, [], wait=0))["detail"]
