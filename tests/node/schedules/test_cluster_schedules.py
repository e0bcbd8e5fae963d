"""Recurring schedules of a cluster: asked of any node, carried out by one, into partitions of all."""

from __future__ import annotations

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
from tests.support.cluster_consumer import ClusterConsumer, attached
from tests.support.in_cluster import Cluster, Node, cluster
from tests.support.raw_client import Delivery, RawClient, event
from tests.support.schedule_owner import SECOND_MS, occurrence, spec

PARTITIONS = 4


async def followers(nodes: Cluster) -> list[Node]:
    """The nodes that do not lead the metadata."""
    raft_leader = await nodes.raft_leader()
    return [node for node in nodes.running if node is not raft_leader]


async def begun(nodes: Cluster) -> ClusterConsumer:
    """A schedule of every second, put at a node that does not carry it out; and a member."""
    await nodes.topic(partitions=PARTITIONS)
    client = await (await followers(nodes))[0].connect()
    await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
    await client.close()
    return await attached(nodes, "a", mode="shared")


async def paused_or_not(client: RawClient, *, paused: bool) -> None:
    """The schedule is paused, or resumed, once there is a node to do it."""
    while True:
        try:
            await client.call(m.PauseSchedule, "s", paused)
        except (Overloaded, Timeout):
            await trio.sleep(0.1)
        else:
            return


def occurrences(got: list[Delivery]) -> list[int]:
    return sorted(occurrence(delivery) for delivery in got)


def assert_all_once(got: list[Delivery]) -> None:
    """Every second from the first to the last, once."""
    found = occurrences(got)
    assert found == list(range(found[0], found[-1] + 1, SECOND_MS))


@pytest.mark.slow
async def test_occurrences_go_to_partitions_of_all_nodes(clock: MockClock) -> None:
    """One every second, on its millisecond, whoever leads the partition."""
    async with cluster(clock) as nodes:
        member = await begun(nodes)
        got = await member.drain(20_000)
        assert_all_once(got)
        assert len(got) in {19, 20}
        assert {d.sent_ms - d.schedule_ts for d in got} == {0}
        leaders = nodes.any.view.topics["t"].leaders
        assert len({leaders[d.partition] for d in got}) > 1


async def test_any_node_is_asked_and_all_see_what_was_done(clock: MockClock) -> None:
    """Put, get, list, pause, resume, delete."""
    async with cluster(clock) as nodes:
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


@pytest.mark.slow
async def test_a_pause_withdraws_what_was_made_in_partitions_of_all_nodes(clock: MockClock) -> None:
    """Nothing fires after it was answered."""
    async with cluster(clock) as nodes:
        member = await begun(nodes)
        await member.drain(10_500)
        client = await (await followers(nodes))[1].connect()
        await client.call(m.PauseSchedule, "s", True)
        assert await member.drain(10_000) == []


@pytest.mark.slow
async def test_another_node_goes_on_where_the_last_one_stopped(clock: MockClock) -> None:
    """Leadership of the metadata moves twice; no occurrence is lost, none comes twice."""
    async with cluster(clock) as nodes:
        member = await begun(nodes)
        got = await member.drain(5_300)
        for _ in range(2):
            other = (await followers(nodes))[0]
            await other.mode.metadata.transfer(other.name)
            got += await member.drain(10_000)
        assert_all_once(got)
        assert len(got) >= 24


@pytest.mark.slow
async def test_what_was_made_and_not_noted_is_made_once_by_the_next(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last one loses the lead between the logs and the metadata."""
    async with cluster(clock) as nodes:
        member = await begun(nodes)
        got = await member.drain(5_300)
        raft_leader = await nodes.raft_leader()
        change = raft_leader.mode.metadata.change

        async def not_noted(command: Command) -> Result:
            if isinstance(command, AdvanceSchedules):
                raise Overloaded("no")
            return await change(command)

        monkeypatch.setattr(raft_leader.mode.metadata, "change", not_noted)
        got += await member.drain(10_000)
        other = (await followers(nodes))[0]
        await other.mode.metadata.transfer(other.name)
        got += await member.drain(10_000)
        assert_all_once(got)


async def test_a_node_whose_turn_has_passed_makes_nothing_elsewhere(clock: MockClock) -> None:
    """Leaders of partitions take occurrences only from whom they know to lead the metadata."""
    async with cluster(clock) as nodes:
        info = await nodes.topic(partitions=1)
        impostor = next(n for n in await followers(nodes) if n.name != info.leaders[0])
        batch = memoryview(encode_batch([event("s/1/1")]))
        with pytest.raises(Overloaded, match="does not lead"):
            await impostor.mode.fanout.request(
                info.leaders[0], PublishOccurrence("t", 0, batch), m.Done
            )
        client = await nodes[info.leaders[0]].connect()
        assert (await client.get("s/1/1")).state == ""


@pytest.mark.slow
async def test_changes_wait_until_the_last_node_makes_nothing_any_more(clock: MockClock) -> None:
    """But they are answered; and events go on being made meanwhile."""
    async with cluster(clock) as nodes:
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


@pytest.mark.slow
async def test_an_outage_longer_than_the_dedup_window_doubles_nothing(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What was made and not noted is found in the partitions before their ids are forgotten."""
    async with cluster(clock, seed=3) as nodes:
        await nodes.topic(partitions=PARTITIONS, dedup_window_ms=0)
        raft_leader = await nodes.raft_leader()
        client = await raft_leader.connect()
        await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
        member = await attached(nodes, "a", mode="shared")
        got = await member.drain(5_000)
        change = raft_leader.mode.metadata.change

        async def not_noted(command: Command) -> Result:
            if isinstance(command, AdvanceSchedules):
                raise Overloaded("no")
            return await change(command)

        monkeypatch.setattr(raft_leader.mode.metadata, "change", not_noted)
        got += await member.drain(4_200)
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


@pytest.mark.slow
async def test_a_partition_without_a_leader_keeps_only_its_own_occurrences(
    clock: MockClock,
) -> None:
    """The others come punctually; once it is led again the rest is made up, each once."""
    async with cluster(clock) as nodes:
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
        assert_all_once([*{(d.partition, d.offset): d for d in got}.values()])


@pytest.mark.slow
async def test_what_was_made_beside_a_partition_that_is_away_is_made_once(clock: MockClock) -> None:
    """Also when another node goes on, and the partitions have forgotten the ids by then."""
    async with cluster(clock) as nodes:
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


@pytest.mark.slow
async def test_a_change_that_was_asked_of_a_node_that_is_cut_off_does_not_come_late(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its owner has paused the schedule by way of another node meanwhile, and resumed it: it goes on."""
    async with cluster(clock) as nodes:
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
            await paused_or_not(client, paused=paused)
        nodes.hosts.heal()
        await trio.sleep(10)
        assert not (await client.call(m.GetSchedule, "s")).schedule.paused


def _unsure_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """When the metadata are this node's, it does not reach the others at first."""
    metadata = node.mode.metadata
    read, failed = metadata.read, False

    async def reading() -> ClusterView:
        nonlocal failed
        if metadata.is_leader and not failed:
            failed = True
            raise Timeout("no majority")
        return await read()

    monkeypatch.setattr(metadata, "read", reading)


def _slow_elections(monkeypatch: pytest.MonkeyPatch) -> None:
    hold = Elections.hold

    async def later(
        elections: Elections, seats: Sequence[PartitionLeadership], eligibility: LeaderEligibility
    ) -> None:
        await trio.sleep(0.5)
        await hold(elections, seats, eligibility)

    monkeypatch.setattr(Elections, "hold", later)


@pytest.mark.slow
@pytest.mark.parametrize("sure", [True, False])
async def test_what_is_replaced_just_when_its_node_dies_is_withdrawn_by_the_next(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch, *, sure: bool
) -> None:
    """No occurrence comes for the schedule as it was and as it is."""
    async with cluster(clock) as nodes:
        # It leads the partition, too.
        raft_leader = nodes[(await nodes.topic(partitions=1)).leaders[0]]
        await raft_leader.mode.metadata.transfer(raft_leader.name)
        start_ms = raft_leader.now_ms
        client = await raft_leader.connect()
        old, new = (
            spec(every_ms=SECOND_MS, start_ms=start_ms, payload=what) for what in (b"old", b"new")
        )
        await client.call(m.PutSchedule, "s", old, False)
        await trio.sleep(5.3)
        change, replaced = raft_leader.mode.metadata.change, trio.Event()

        async def nothing_more(command: Command, **options: Any) -> Result:
            result = await change(command, **options)
            if isinstance(command, PutSchedule):
                replaced.set()
                await trio.sleep_forever()
            return result

        monkeypatch.setattr(raft_leader.mode.metadata, "change", nothing_more)
        await client.post(m.PutSchedule(client.number(), "s", new, False))
        await replaced.wait()
        _slow_elections(monkeypatch)
        for node in nodes.nodes.values():
            if node is not raft_leader and not sure:
                _unsure_once(node, monkeypatch)
        await raft_leader.kill()
        await nodes.wait_for_leaders()
        member = await attached(nodes, "a", mode="shared")
        got = await member.drain(20_000)
        assert_all_once([*{(d.partition, d.offset): d for d in got}.values()])
        assert {d.payload for d in got} == {b"old", b"new"}
