"""Recurring schedules in a cluster: managed through any node, run by the Raft leader."""

from collections.abc import Sequence
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.controller.election_rules import PartitionLeadership
from chronosdb.node.controller.elections import Elections
from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.peers.fanout_messages import PublishOccurrence
from chronosdb.raft import AdvanceSchedules, ClusterView, Command, PutSchedule, Result
from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import NotFound, Overloaded, Timeout
from tests.node.schedules.support import PARTITIONS, assert_all_once, begun, followers
from tests.support.cluster_consumer import attached
from tests.support.in_cluster import Node, cluster
from tests.support.raw_client import RawClient, event
from tests.support.schedule_owner import SECOND_MS, spec

pytestmark = pytest.mark.long


async def set_paused(client: RawClient, *, paused: bool) -> None:
    """Pause or resume the schedule, retrying until a scheduler is available."""
    while True:
        try:
            await client.call(m.PauseSchedule, "s", paused)
        except Overloaded, Timeout:
            await trio.sleep(0.1)
        else:
            return


def _fail_progress_commits(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    change = node.mode.metadata.change

    async def failing(command: Command) -> Result:
        if isinstance(command, AdvanceSchedules):
            raise Overloaded("injected failure")
        return await change(command)

    monkeypatch.setattr(node.mode.metadata, "change", failing)


async def test_occurrences_go_to_partitions_of_all_nodes(nodes) -> None:
    member = await begun(nodes)
    got = await member.drain(20_000)
    assert_all_once(got)
    assert len(got) in {19, 20}
    assert {d.sent_ms - d.schedule_ts for d in got} == {0}
    leaders = nodes.any.view.topics["t"].leaders
    assert len({leaders[d.partition] for d in got}) > 1


async def test_schedules_can_be_managed_through_any_node(nodes) -> None:
    await begun(nodes)
    clients = [await node.connect() for node in nodes.running]
    for client in clients:
        assert (await client.call(m.GetSchedule, "s")).schedule.name == "s"
        assert len((await client.call(m.ListSchedules, "")).schedules) == 1
    for number, client in enumerate(clients):
        paused = number % 2 == 0
        reply = await client.call(m.PauseSchedule, "s", paused)
        assert reply.schedule.paused is paused
        assert (await client.call(m.GetSchedule, "s")).schedule.paused is paused
    await clients[0].call(m.DeleteSchedule, "s")
    for client in clients:
        with pytest.raises(NotFound):
            await client.call(m.GetSchedule, "s")


async def test_a_pause_cancels_pending_events_on_all_nodes(nodes) -> None:
    member = await begun(nodes)
    await member.drain(10_500)
    client = await (await followers(nodes))[1].connect()
    await client.call(m.PauseSchedule, "s", True)
    assert await member.drain(10_000) == []


async def test_a_new_scheduler_continues_without_gaps_or_duplicates(nodes) -> None:
    member = await begun(nodes)
    got = await member.drain(5_300)
    for _ in range(2):
        other = (await followers(nodes))[0]
        await other.mode.metadata.transfer(other.name)
        got += await member.drain(10_000)
    assert_all_once(got)
    assert len(got) >= 24


async def test_a_new_scheduler_does_not_duplicate_unrecorded_occurrences(
    nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = await begun(nodes)
    got = await member.drain(5_300)
    raft_leader = await nodes.raft_leader()

    _fail_progress_commits(raft_leader, monkeypatch)
    got += await member.drain(10_000)
    other = (await followers(nodes))[0]
    await other.mode.metadata.transfer(other.name)
    got += await member.drain(10_000)
    assert_all_once(got)


async def test_partition_leaders_reject_a_deposed_scheduler(nodes) -> None:
    info = await nodes.topic(partitions=1)
    impostor = next(n for n in await followers(nodes) if n.name != info.leaders[0])
    batch = memoryview(encode_batch([event("s/1/1")]))
    with pytest.raises(Overloaded, match="not the known Raft leader"):
        await impostor.mode.fanout.request(
            info.leaders[0], PublishOccurrence("t", 0, batch), m.Done
        )
    client = await nodes[info.leaders[0]].connect()
    assert (await client.get("s/1/1")).state == ""


async def test_changes_wait_out_the_grace_period_of_a_new_scheduler(nodes) -> None:
    member = await begun(nodes)
    await member.drain(5_300)
    other = (await followers(nodes))[0]
    await other.mode.metadata.transfer(other.name)
    started = trio.current_time()
    client = await other.connect()
    await client.call(m.PauseSchedule, "s", True)
    assert 3 < trio.current_time() - started < 7
    await member.drain(0)
    assert await member.drain(10_000) == []


async def test_an_outage_longer_than_the_dedup_window_duplicates_nothing(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(clock, seed=3) as nodes:
        await nodes.topic(partitions=PARTITIONS, dedup_window_ms=0)
        raft_leader = await nodes.raft_leader()
        client = await raft_leader.connect()
        await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
        member = await attached(nodes, "a", mode="shared")
        got = await member.drain(5_000)
        _fail_progress_commits(raft_leader, monkeypatch)
        got += await member.drain(9_200)  # Some unrecorded occurrences fire before the outage.
        await member.ack(*got)
        for node in nodes.running:
            await node.kill()
        await trio.sleep(60)
        await nodes.start()
        again = await attached(nodes, "a", mode="shared")
        got += await again.drain(20_000)
        first: dict[str, tuple[int, int]] = {}
        for delivery in got:
            place = (delivery.partition, delivery.offset)
            assert first.setdefault(delivery.message_id, place) == place
        assert_all_once([*{d.message_id: d for d in got}.values()])


@pytest.mark.soak
async def test_a_leaderless_partition_delays_only_its_own_occurrences(nodes) -> None:
    info = await nodes.topic(partitions=PARTITIONS, replication=1)
    raft_leader = await nodes.raft_leader()
    client = await raft_leader.connect()
    await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
    lost = next(node for node in await followers(nodes) if node.name in info.leaders)
    await trio.sleep(3)
    await lost.kill()
    await trio.sleep(10)
    member = await attached(nodes, "a", mode="shared")
    got = await member.drain(SECOND_MS)
    punctual = await member.drain(20_000)
    assert {d.sent_ms - d.schedule_ts for d in punctual} == {0}
    assert 5 < len(punctual) < 20
    lost.launch()
    await lost.settled()
    await nodes.wait_for_leaders()
    again = await attached(nodes, "b", mode="shared")
    got += punctual + await member.drain(10_000) + await again.drain(10_000)
    got += await member.drain(1)  # The members share the partitions that never failed.
    assert_all_once([*{(d.partition, d.offset): d for d in got}.values()])


@pytest.mark.soak
async def test_occurrences_stored_while_a_partition_is_down_are_not_duplicated(nodes) -> None:
    """The scheduler changes after the other partitions' ids have expired."""
    info = await nodes.topic(partitions=PARTITIONS, replication=1, dedup_window_ms=0)
    raft_leader = await nodes.raft_leader()
    client = await raft_leader.connect()
    await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
    lost = next(node for node in await followers(nodes) if node.name in info.leaders)
    await trio.sleep(3)
    await lost.kill()
    await trio.sleep(10)
    member = await attached(nodes, "a", mode="shared")
    got = await member.drain(20_000)
    other = next(node for node in nodes.running if node is not raft_leader)
    await other.mode.metadata.transfer(other.name)
    got += await member.drain(20_000)
    places = {(d.partition, d.offset): d.message_id for d in got}
    assert len(places) > 10
    assert len(set(places.values())) == len(places)


async def test_a_change_sent_to_an_isolated_scheduler_is_not_applied_late(
    nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    await begun(nodes)
    raft_leader = await nodes.raft_leader()
    others = [node.name for node in await followers(nodes)]
    change = raft_leader.mode.metadata.change

    async def cut_off(*args: Any, **options: Any) -> Result:
        nodes.hosts.isolate(raft_leader.name, others)
        return await change(*args, **options)

    monkeypatch.setattr(raft_leader.mode.metadata, "change", cut_off)
    lost = await raft_leader.connect()
    await lost.post(m.PauseSchedule(lost.number(), "s", True))
    await trio.sleep(0.1)
    client = await nodes[others[0]].connect()
    for paused in (True, False):
        await set_paused(client, paused=paused)
    nodes.hosts.heal()
    await trio.sleep(10)
    assert not (await client.call(m.GetSchedule, "s")).schedule.paused


def _fail_first_read(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the node's first metadata read as Raft leader fail."""
    metadata = node.mode.metadata
    read = metadata.read
    failed = False

    async def reading() -> ClusterView:
        nonlocal failed
        if metadata.is_leader and not failed:
            failed = True
            raise Timeout("no majority")
        return await read()

    monkeypatch.setattr(metadata, "read", reading)


def _slow_elections(monkeypatch: pytest.MonkeyPatch) -> None:
    elect = Elections.elect

    async def later(
        elections: Elections,
        partitions: Sequence[PartitionLeadership],
        eligibility: LeaderEligibility,
    ) -> None:
        await trio.sleep(0.5)
        await elect(elections, partitions, eligibility)

    monkeypatch.setattr(Elections, "elect", later)


@pytest.mark.parametrize("reads_succeed", [True, False])
async def test_a_new_scheduler_finishes_an_interrupted_replacement(
    nodes, monkeypatch: pytest.MonkeyPatch, *, reads_succeed: bool
) -> None:
    """No occurrence fires for both the old and the new definition."""
    # Make the partition's leader the Raft leader too.
    raft_leader = nodes[(await nodes.topic(partitions=1)).leaders[0]]
    await raft_leader.mode.metadata.transfer(raft_leader.name)
    start_ms = raft_leader.now_ms
    client = await raft_leader.connect()
    old, new = (
        spec(every_ms=SECOND_MS, start_ms=start_ms, payload=what) for what in (b"old", b"new")
    )
    await client.call(m.PutSchedule, "s", old, False)
    await trio.sleep(5.3)
    change = raft_leader.mode.metadata.change
    replaced = trio.Event()

    async def hang_after_put(command: Command, **options: Any) -> Result:
        result = await change(command, **options)
        if isinstance(command, PutSchedule):
            replaced.set()
            await trio.sleep_forever()
        return result

    monkeypatch.setattr(raft_leader.mode.metadata, "change", hang_after_put)
    await client.post(m.PutSchedule(client.number(), "s", new, False))
    await replaced.wait()
    _slow_elections(monkeypatch)
    for node in nodes.nodes.values():
        if node is not raft_leader and not reads_succeed:
            _fail_first_read(node, monkeypatch)
    await raft_leader.kill()
    await nodes.wait_for_leaders()
    member = await attached(nodes, "a", mode="shared")
    got = await member.drain(20_000)
    assert_all_once([*{(d.partition, d.offset): d for d in got}.values()])
    assert {d.payload for d in got} == {b"old", b"new"}


async def test_a_schedule_can_be_stored_with_the_shortest_lease(clock: MockClock) -> None:
    async with (
        cluster(clock, lease_ms=500, heartbeat_interval_ms=250) as nodes,
        nodes.library(timeout_s=20) as db,
    ):
        await db.create_topic("t")
        await trio.sleep(2)
        assert (await db.schedules.put("s", "t", b"", every=60)).name == "s"
