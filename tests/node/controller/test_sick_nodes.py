"""A node whose disk hangs or crawls, or that keeps failing, steps aside (I22)."""

from math import inf

import pytest
import trio

from chronosdb.node.api.access import Credentials
from chronosdb.node.controller.controller import Controller
from chronosdb.wire.errors import NotLeader
from tests.node.health.support import problems
from tests.support.in_cluster import cluster
from tests.support.raw_client import event
from tests.support.sick_disks import sick_disks
from tests.support.soak import soak_after


@pytest.fixture
def disks(monkeypatch):
    with sick_disks(monkeypatch) as found:
        yield found


async def ready(node):
    status, _, body = await node.node._health.respond("/ready", Credentials())
    return status, body


def leaders(node):
    return node.mode.metadata.leader, node.view.topics["t"].leaders[0]


@pytest.mark.long
@pytest.mark.parametrize("sync_s", soak_after(1, [inf, 3, 0.3]))
async def test_a_leader_with_a_sick_disk_steps_aside_until_it_recovers(clock, disks, sync_s):
    async with cluster(clock) as nodes, nodes.library() as db:
        sick = nodes[(await nodes.topic(partitions=1)).leaders[0]]
        well = next(node for node in nodes.running if node is not sick)
        await sick.mode.metadata.transfer(sick.name)
        await db.publish("t", b"before")
        disks.slow(sick, sync_s, 20)
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.create_topic, "written-to-raft")
            while sick.name in leaders(well):
                await db.publish("t", b"during")
                await trio.sleep(0.2)
                assert trio.current_time() < began_s + 10
        await trio.sleep_until(began_s + 19)
        assert sick.name not in leaders(well)
        assert leaders(sick) == leaders(well)
        found = await problems(sick)
        assert found["disk_slow"].node == sick.name
        assert ("disk_stalled" in found) == (sync_s == inf)
        assert (await ready(sick))[0] == 503
        await trio.sleep(15)
        assert leaders(well)[1] == sick.name
        assert not await problems(well)
        assert (await ready(sick))[0] == 200


async def rounds_of_a_handover(clock, disks, *, before_s, during_s):
    """Count the rounds in which 16 partitions move. `before_s` is None for an idle cluster."""
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=48)
        controller = await nodes.raft_leader()
        leaving = next(node for node in nodes.running if node is not controller)
        await trio.sleep(2)
        if before_s is not None:
            for node in nodes.running:
                disks.slow(node, before_s, 20)
            for _ in range(20):
                await db.publish("t", b"")
            await trio.sleep(0.4)
        for node in nodes.running:
            disks.slow(node, during_s, 20)
        first = leaving.mode.metadata.applied_index
        assert await leaving.mode.heartbeats.resign()
        return leaving.mode.metadata.applied_index - first


@pytest.mark.long
@pytest.mark.parametrize(
    ("before_s", "during_s", "rounds"), [(0.001, 0.001, 8), (0.1, 0.1, 1), (None, 0.1, 1)]
)
async def test_only_a_fast_and_busy_node_hands_over_in_small_rounds(
    clock, disks, before_s, during_s, rounds
):
    assert await rounds_of_a_handover(clock, disks, before_s=before_s, during_s=during_s) == rounds


@pytest.mark.long
async def test_a_slow_round_is_followed_by_a_large_one(clock, disks, monkeypatch):
    monkeypatch.setattr(Controller, "step_s", lambda *_: 0)  # As when the CPU is what is slow.
    assert await rounds_of_a_handover(clock, disks, before_s=0.1, during_s=0.1) == 2


@pytest.mark.long
async def test_a_drained_raft_leader_does_not_wait_for_a_successor_whose_disk_hangs(clock, disks):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic()
        await nodes["n3"].mode.metadata.transfer("n3")
        await trio.sleep(3)
        disks.slow(nodes["n1"], inf, 20)
        await db.cluster.drain("n3")
        with trio.fail_after(8):
            for number in range(12):
                await db.publish("t", b"x", message_id=f"m{number}")
        await trio.sleep(20)


@pytest.mark.long
async def test_requests_that_wait_for_a_hung_disk_are_sent_to_the_new_leader(nodes, disks):
    sick = nodes[(await nodes.topic(partitions=1)).leaders[0]]
    client = await sick.connect()
    await client.publish(event("before"))
    disks.slow(sick, inf, 8)
    writing = await client.publish_later(event("writing"))
    await trio.sleep(0.1)
    queued = await client.publish_later(event("queued"))
    for request in (writing, queued):
        with trio.fail_after(5), pytest.raises(NotLeader):
            await client.reply(request)


@pytest.mark.long
@pytest.mark.parametrize("sync_s", soak_after(1, [3, 0.02, 0.4]))
async def test_nothing_moves_if_all_disks_are_equally_slow(clock, disks, sync_s):
    async with cluster(clock) as nodes, nodes.library(timeout_s=60) as db:
        before = await nodes.topic(partitions=1)
        term = nodes.any.mode.metadata.term
        for node in nodes.running:
            disks.slow(node, sync_s, 25)
        until_s = trio.current_time() + 25
        await db.create_topic("written-to-raft")
        while trio.current_time() < until_s:
            await db.publish("t", b"x")
            await trio.sleep(0.5)
        assert nodes.any.view.topics["t"].epochs == before.epochs
        assert nodes.any.mode.metadata.term == term


@pytest.mark.long
async def test_a_slow_leader_stays_if_no_other_could_be_elected(clock, disks):
    async with cluster(clock, replica_lag_max_ms=60_000) as nodes, nodes.library() as db:
        before = await nodes.topic(partitions=1)
        sick = nodes[before.leaders[0]]
        well, down = (node for node in nodes.running if node is not sick)
        await well.mode.metadata.transfer(well.name)
        await down.kill()
        disks.slow(sick, 1, 12)
        for _ in range(8):
            await db.publish("t", b"x")
        assert "disk_slow" in await problems(well)
        assert well.view.topics["t"].epochs == before.epochs


async def test_a_standalone_node_reports_a_hung_write_and_confirms_nothing(node, client, disks):
    disks.slow(node, inf, 8)
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.create_topic, "new", 1)
        await trio.sleep(6)
        assert "has not returned for 6 s" in (await problems(node))["disk_stalled"].message
        assert await ready(node) == (503, b"DISK STALLED")
        assert "new" not in node.node.mode.metadata.view.topics
    assert trio.current_time() >= began_s + 8
    assert not await problems(node)
    assert await ready(node) == (200, b"READY")


@pytest.mark.long
async def test_a_raft_entry_commits_only_once_a_followers_disk_has_it(nodes, disks):
    leader = await nodes.raft_leader()
    for node in nodes.running:
        if node is not leader:
            disks.slow(node, inf, 2)
    began_s = trio.current_time()
    await leader.mode.metadata.read()
    assert trio.current_time() >= began_s + 2


@pytest.mark.long
async def test_a_node_that_keeps_failing_waits_longer_each_time(nodes):
    flaky = nodes[(await nodes.topic(partitions=1)).leaders[0]]
    well = next(node for node in nodes.running if node is not flaky)
    await well.mode.metadata.transfer(well.name)
    await flaky.restart()  # An announced stop is no failure.
    await trio.sleep(6)
    for delay_s in (5, 15):
        await flaky.kill()
        await trio.sleep(2)
        await flaky.start()
        await trio.sleep(delay_s - 2)
        assert flaky.name not in leaders(well)
        named = [one.node for one in (await problems(flaky)).values()]
        assert named == ([flaky.name] if delay_s > 5 else [])
        await trio.sleep(3)
        assert leaders(well)[1] == flaky.name
    assert not await problems(well)
