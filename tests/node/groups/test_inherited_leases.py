"""A planned change of leader keeps each HTTP lease until its own deadline, and no longer (I44)."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.raft import OLDEST_LEVEL
from tests.node.groups.running_jobs import GRACE_S, crash, publish, standalone
from tests.support.feature_levels import mixed
from tests.support.http_api import Api, ids
from tests.support.in_cluster import cluster

GROUP = "/topics/t/groups/g"
#: The topic's ack timeout, and a lease that is far longer.
SHORT_S = 15
LONG_S = 40
PLANNED = pytest.mark.parametrize(
    "how", ["restart", *(pytest.param(how, marks=pytest.mark.long) for how in ("transfer", "stop"))]
)


@asynccontextmanager
async def site(clock, how, *names):
    """Yield an API, a client, and a function that changes the leader of topic "t" as planned."""
    if how == "restart":
        async with standalone(clock, *names) as (node, db):
            await db.update_topic("t", ack_timeout_ms=SHORT_S * 1000)
            yield Api(node), db, node.restart
        return
    async with cluster(clock) as nodes, nodes.library() as db:
        [leader] = (await nodes.topic(partitions=1, ack_timeout_ms=SHORT_S * 1000)).leaders
        other = next(name for name in nodes.nodes if name != leader)
        await publish(db, *names)

        async def transfer():
            await db.cluster.transfer(other, topic="t")
            while nodes[other].view.topics["t"].leaders[0] != other:
                await nodes[other].mode.metadata.changed.wait()

        yield Api(nodes[other]), db, transfer if how == "transfer" else nodes[leader].stop


async def pull(api, wait=0, **options):
    return (await api.post(f"{GROUP}/pull", wait=wait, **options))["events"]


async def settle(api, verb, job, **fields):
    await api.post(f"{GROUP}/{verb}", 204, receipts=[job["receipt"]], **fields)


async def start_long(api, **options):
    """Pull one job, and return it and the end of its long lease."""
    [job] = await pull(api, 1, **options)
    await settle(api, "extend", job, lease=LONG_S)
    return job, trio.current_time() + LONG_S


async def assert_arrives(api, name, at_s):
    [job] = await pull(api, 55)
    assert job["message_id"] == name
    assert trio.current_time() == pytest.approx(at_s, abs=0.5)
    await settle(api, "ack", job)


@PLANNED
async def test_each_lease_ends_at_its_own_deadline(clock, how):
    async with site(clock, how, "long", "short") as (api, _, change):
        _, long_end_s = await start_long(api)
        await pull(api)
        short_end_s = trio.current_time() + SHORT_S
        await change()
        await assert_arrives(api, "short", short_end_s)
        await assert_arrives(api, "long", long_end_s)


@pytest.mark.parametrize("pause_s", [0, GRACE_S + 2])
async def test_a_deadline_outlasts_several_restarts(clock, pause_s):
    async with site(clock, "restart", "a") as (api, _, restart):
        _, end_s = await start_long(api)
        for _ in range(3):
            await restart()
            await trio.sleep(pause_s)
        await assert_arrives(api, "a", end_s)


@pytest.mark.parametrize("mode", ["keyed", "fair"])
@pytest.mark.parametrize("verb", ["ack", "report"])
async def test_a_job_holds_its_key_until_it_ends(clock, mode, verb):
    async with site(clock, "restart", "a1", "a2") as (api, db, restart):
        job, _ = await start_long(api, mode=mode)
        if mode == "fair":
            await db.update_group("t", "g", key_concurrency=1)
        await restart()
        assert await pull(api, LONG_S / 2) == []
        assert [one.state for one in (await db.story("t", "a1")).groups] == ["running"]
        await settle(api, verb, job, **({"status": "succeeded"} if verb == "report" else {}))
        assert ids(await pull(api, 1)) == ["a2"]


async def test_a_late_receipt_still_has_its_lease(clock):
    async with site(clock, "restart", "a") as (api, _, restart):
        job, end_s = await start_long(api)
        await restart()
        await trio.sleep(LONG_S / 2)
        await settle(api, "extend", job, lease=1)
        await trio.sleep_until(end_s - 1)
        await settle(api, "nack", job)


async def test_a_lease_that_ends_during_the_stop_gets_only_the_grace_period(clock):
    async with standalone(clock, "a") as (node, _):
        await start_long(api := Api(node))
        await node.stop()
        await trio.sleep(LONG_S)
        await node.start()
        await assert_arrives(api, "a", trio.current_time() + GRACE_S)


async def test_a_released_event_does_not_wait_for_its_old_deadline_after_a_crash(clock):
    async with standalone(clock, "a") as (node, _):
        job, _ = await start_long(api := Api(node))
        await node.restart()
        await settle(api, "release", job, started=False)
        await trio.sleep(0.1)
        await crash(node)
        await assert_arrives(api, "a", trio.current_time() + GRACE_S)


async def test_a_crash_still_waits_for_a_job_that_a_restart_has_handed_over(clock):
    async with standalone(clock, "a") as (node, _):
        _, end_s = await start_long(api := Api(node))
        await node.restart()
        await trio.sleep(GRACE_S + 2)
        await crash(node)
        await assert_arrives(api, "a", end_s)


async def test_an_extension_during_a_handover_reaches_the_next_leader(clock):
    async with standalone(clock, "a") as (node, _):
        [job] = await pull(api := Api(node))
        await node.node.service._backend.broker.partition("t", 0).deliveries.hand_over_and_wait()
        await settle(api, "extend", job, lease=LONG_S)
        end_s = trio.current_time() + LONG_S
        await crash(node)
        await assert_arrives(api, "a", end_s)


async def test_a_job_that_was_stopped_meanwhile_never_runs_again(clock):
    async with site(clock, "restart", "a") as (api, db, restart):
        await start_long(api)
        await restart()
        await db.cancel("t", "a", running=True)
        assert await pull(api, LONG_S + 1) == []
        assert [one.state for one in (await db.story("t", "a")).groups] == ["stopped"]


@pytest.mark.long
async def test_no_lease_is_listed_before_the_upgrade_is_finalized(clock):
    async with mixed(clock, old=()) as nodes, nodes.library() as db:
        [leader] = (await nodes.topic(partitions=1)).leaders
        await publish(db, "a")
        await start_long(Api(nodes[leader]))
        partition = nodes[leader].node.service._backend.broker.partition("t", 0)
        await partition.deliveries.hand_over_and_wait()
        assert nodes.any.view.feature_level == OLDEST_LEVEL
        assert partition.groups["g"].roster.handover.leases == []
