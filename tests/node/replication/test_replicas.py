"""A replicated partition: publishing, failover and competing leaders."""

from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any
from unittest.mock import ANY

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.replication.messages import BeginItem, BeginRequest, FenceRequest, Status
from chronosdb.node.replication.options import ReplicationOptions
from chronosdb.wire.errors import ChronosError, NotLeader
from tests.node.replication.cluster import FIRST, START_MS, batch, publish, publish_to_all, world


async def test_all_replicas_store_identical_records(three) -> None:
    leader = await three.leader()
    for n in range(20):
        assert await publish(leader, f"id-{n}") == Placement(n)
    await three.settled()
    logs = [[bytes(r.body) for r in host.records()] for host in three.running]
    assert logs[0] == logs[1] == logs[2]
    assert len(logs[0]) == 1 + 2 * 20


async def test_the_next_leader_has_all_acknowledged_events_and_ids(three) -> None:
    leader = await three.leader()
    for n in range(20):
        assert await publish(leader, f"id-{n}") == Placement(n)
    await three["a"].crash()
    began = trio.current_time()
    assert await three.elect() in {"b", "c"}
    leader = await three.leader()
    again = await publish(leader, "id-3")
    assert isinstance(again, Placement)
    assert again == Placement(3, [3], [True], ANY, ANY)
    assert await publish(leader, "new") == Placement(20)
    assert trio.current_time() - began < 0.5
    await three["a"].start()
    await three.settled()
    assert three.assignments[FIRST].isr == ("a", "b", "c")


async def test_an_old_leaders_uncommitted_records_are_truncated(three) -> None:
    leader = await three.leader()
    assert await publish(leader, "before") == Placement(0)
    three.cut_off("a")
    outcomes: dict[str, Any] = {}
    async with trio.open_nursery() as nursery:

        async def wait(name: str) -> None:
            outcomes[name] = await publish(leader, name)

        nursery.start_soon(wait, "lost-1")
        await trio.sleep(0.1)
        nursery.start_soon(wait, "lost-2")  # it queues behind the first
        await trio.sleep(0.1)
        three.unheard = frozenset("a")
        three.deaf = frozenset("a")
        assert await three.elect() in {"b", "c"}
        await trio.sleep(0.2)
        (new,) = [partition for _, partition in three.leading() if partition is not leader]
        assert await publish(new, "lost-1") == Placement(1)
        three.hosts.heal()
    assert [type(outcome) for outcome in outcomes.values()] == [NotLeader, NotLeader]
    with pytest.raises(NotLeader):
        leader.publish(batch("late"), lambda _: None)
    await three.settled()
    assert len({tuple(bytes(r.body) for r in host.records()) for host in three.running}) == 1


async def test_a_restart_does_not_apply_uncommitted_records(three) -> None:
    leader = await three.leader()
    committed = await three.settled()
    three.cut_off("a")
    assert await publish(leader, "uncommitted", acks=int(Acks.LEADER)) == Placement(0)
    await three["a"].crash()
    await three["a"].start()
    replica = three["a"].replica_manager._replicas[1, 0].opened
    assert replica is not None
    assert replica.state.applied_lsn <= committed < replica.log.end_lsn


async def test_nothing_is_visible_before_it_is_committed(three) -> None:
    leader = await three.leader()
    assert await publish(leader, "seen", due_ms=START_MS + 3_600_000) == Placement(0)
    three.cut_off("a")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(publish, leader, "unseen")
        await trio.sleep(1)
        committer = leader._committer
        assert committer.end_offset == 1
        assert committer.end_position == 0
        assert leader.find(b"unseen") is None
        assert leader.history().end_lsn < leader._log.end_lsn
        three.hosts.heal()
    assert committer.end_offset == 2
    assert committer.end_position == 1


@pytest.mark.parametrize(("acks", "replicas"), [(Acks.LEADER, 1), (Acks.QUORUM, 2), (Acks.ALL, 3)])
async def test_a_publish_waits_for_exactly_the_requested_acks(
    three, acks: Acks, replicas: int
) -> None:
    leader = await three.leader()
    await three.settled()
    for enough in (False, True):
        reached = replicas if enough else replicas - 1
        for name in "bc"[max(0, reached - 1) :]:
            three.hosts.cut("a", name)
        placed = None
        with trio.move_on_after(2):
            placed = await publish(leader, f"{enough}", acks=int(acks))
        assert (placed is not None) == (enough or acks is Acks.LEADER)
        three.hosts.heal()
        await three.settled()


async def test_a_duplicate_publish_waits_for_its_acks_too(three) -> None:
    leader, outcomes = await publish_to_all(three)
    leader.publish(batch("one"), outcomes.append, Acks.ALL)
    await trio.sleep(1)
    assert outcomes == []
    assert await publish(leader, "one") == Placement(0, [0], [True], ANY, ANY)
    three.hosts.heal()
    await three.settled()
    assert outcomes == [Placement(0), Placement(0, [0], [True], ANY, ANY)]


async def test_a_publisher_can_override_the_topics_default_acks(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", commit=CommitOptions(acks=Acks.LEADER)) as w:
        leader = await w.leader()
        w.cut_off("b")
        with trio.fail_after(1):
            assert await publish(leader, "one") == Placement(0)
        with trio.move_on_after(1) as timeout:
            await publish(leader, "two", acks=int(Acks.QUORUM))
        assert timeout.cancelled_caught


async def test_a_fenced_leader_with_stale_metadata_cannot_commit(three) -> None:
    old = await three.leader()
    three.deaf = three.unheard = frozenset("a")
    winner = await three.elect()
    with trio.fail_after(1):
        outcome = await publish(old, "late")
    assert isinstance(outcome, NotLeader)
    leader = await three.leader()
    assert three.leading()[0][0].name == winner
    assert await publish(leader, "late") == Placement(0)
    assert three["a"].life is not None
    assert (1, 0, 1) in three["a"].life.lease.refusals


async def test_a_leader_that_was_restarted_does_not_lead_its_old_epoch(three) -> None:
    """The leader may have sent records of that epoch which it never synced."""
    await three.leader()
    await three["a"].crash()
    await three["a"].start()
    await trio.sleep(5)
    assert three.leading() == []
    await three.elect(prefer="a")
    assert three.assignments[FIRST].epoch == 2
    await three.leader()


async def test_a_replica_elected_in_an_epoch_fenced_before_its_restart_requests_another(
    three,
) -> None:
    await three.leader()
    await three.fence(FIRST, 2)
    await three["b"].crash()
    await three["b"].start()
    three.change(FIRST, leader="b", epoch=2)
    await trio.sleep(5)
    assert three.leading() == []
    assert three["b"].life is not None
    assert (1, 0, 2) in three["b"].life.lease.refusals


async def test_a_restarted_leader_with_stale_metadata_does_not_reuse_its_epoch(three) -> None:
    await three.leader()
    assert await three.elect(prefer="a") == "a"
    await three.leader()
    await three["a"].crash()
    new = three.assignments[FIRST]
    three.assignments[FIRST] = replace(new, epoch=1, version=1)
    await three["a"].start()
    three.assignments[FIRST] = new
    three.tell(FIRST)
    await trio.sleep(5)
    assert three.leading() == []


async def test_timers_positions_and_groups_survive_failover(three) -> None:
    leader = await three.leader()
    await publish(leader, "now")
    await publish(leader, "soon", due_ms=START_MS + 20_000)
    await publish(leader, "later", due_ms=START_MS + 40_000)
    done: list[ChronosError | None] = []
    leader.create_group("g", "earliest", done.append)
    await trio.sleep(1)
    assert done == [None]
    await three["a"].crash()
    await three.elect()
    leader = await three.leader()
    assert leader.end_position == 1
    assert leader.start_position("earliest") == 0
    assert "g" in leader.groups
    assert len(leader.timers.pending) == 2
    await trio.sleep(20.01 - trio.current_time())
    assert leader.end_position == 2
    fired = leader.events.reader().fired([(1, 2)])
    assert fired.due_ms.tolist() == [START_MS + 20_000]


async def test_a_follower_that_lags_does_not_stop_the_others(three) -> None:
    leader = await three.leader()
    assert three["c"].life is not None
    three["c"].life.threads.delay_s = lambda: 20.0
    with trio.fail_after(1):
        for n in range(10):
            assert await publish(leader, f"{n}") == Placement(n)
    three["c"].life.threads.delay_s = float
    await three.settled()


async def test_a_record_larger_than_a_message_is_sent_in_pieces(autojump_clock: MockClock) -> None:
    options = ReplicationOptions(append_bytes=1000, piece_bytes=700)
    async with world(autojump_clock, "a", "b", "c", options=options) as w:
        leader = await w.leader()
        assert await publish(leader, "large", payload=bytes(range(256)) * 40) == Placement(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish, leader, "cut")
            await trio.lowlevel.checkpoint()
            w.hosts.cut("b", "a")
            await trio.sleep(5)
            w.hosts.heal()
        await w.settled()
        assert len({tuple(bytes(r.body) for r in host.records()) for host in w.running}) == 1


async def test_a_restarted_follower_of_an_idle_partition_learns_the_high_watermark(two) -> None:
    leader = await two.leader()
    await publish(leader, "one", due_ms=START_MS + 3_600_000)
    await two.settled()
    await two["b"].crash()
    await trio.sleep(5)
    await two["b"].start()
    end = await two.settled(within_s=5)
    await trio.sleep(1)
    replica = two["b"].replica_manager._replicas[1, 0]._open
    assert replica is not None
    assert replica.state.applied_lsn == end


@pytest.mark.soak
async def test_idle_partitions_send_no_requests(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", partitions=50) as w:
        await w.leader()
        await trio.sleep(3)
        assert w["a"].life is not None
        asked: list[str] = []
        calls = w["a"].life.calls
        ask = calls.request

        async def counted(peer: str, method: str, body: bytes) -> bytes:
            asked.append(method)
            return await ask(peer, method, body)

        calls.request = counted  # type: ignore[method-assign]
        await trio.sleep(60)
        assert asked == []


@pytest.mark.long
async def test_appends_of_many_partitions_share_a_request(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", partitions=50, start=False) as w:
        for host in w.nodes.values():
            await host.start()
        assert w["b"].life is not None
        asked: list[str] = []
        method = w["b"].life.calls._methods["append"]

        def counted(peer, body, respond):
            asked.append(peer)
            method(peer, body, respond)

        w["b"].life.calls.serve_without_task("append", counted)
        with trio.fail_after(10):
            for identity in w.assignments:
                await w.leader(identity)
        assert 1 <= len(asked) <= 25


@pytest.mark.long
async def test_busy_replicas_do_not_delay_responses_for_the_others(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", "c", partitions=20) as w:
        await w.settled()
        replicas = w["b"].replica_manager
        async with AsyncExitStack() as stack:
            for index in range(18):
                await stack.enter_async_context(replicas._replicas[1, index]._lock)
            with trio.fail_after(0.5):
                fenced = await replicas.fence(FenceRequest([(1, index, 2) for index in range(20)]))
            with trio.fail_after(0.5):
                begun = await replicas._serve_begin(
                    BeginRequest([BeginItem(1, p, 2) for p in range(20)])
                )
        assert [partition for _, partition, _, _ in fenced.positions] == [18, 19]
        statuses = [response.status for response in begun.answers]
        assert statuses == [Status.AGAIN] * 18 + [Status.OK] * 2


async def test_acknowledged_events_survive_a_power_cut_of_all_nodes(three) -> None:
    leader = await three.leader()
    for n in range(5):
        assert await publish(leader, f"id-{n}") == Placement(n)
    for host in three.running:
        await host.crash()
    for host in three.nodes.values():
        await host.start()
    assert await three.elect()
    leader = await three.leader()
    assert await publish(leader, "id-4") == Placement(4, [4], [True], ANY, ANY)
    assert await publish(leader, "next") == Placement(5)
    await three.settled()


async def test_a_clean_shutdown_checkpoints_every_replica(two) -> None:
    leader = await two.leader()
    for n in range(5):
        await publish(leader, f"id-{n}")
    await two.settled()
    for host in list(two.running):
        await host.stop()
    for host in two.nodes.values():
        await host.start()
    for host in two.running:
        status = host.replica_manager.status(FIRST)
        assert status is not None
        assert status.high_watermark == status.end_lsn
    assert await two.elect()
    assert await publish(await two.leader(), "next") == Placement(5)


async def test_periodic_fsync_does_not_delay_commits(autojump_clock: MockClock) -> None:
    commit = CommitOptions(fsync="periodic", fsync_interval_ms=1000)
    async with world(autojump_clock, "a", "b", "c", commit=commit) as w:
        leader = await w.leader()
        with trio.fail_after(0.5):
            assert await publish(leader, "one") == Placement(0)


async def test_a_follower_syncs_before_it_acknowledges(three) -> None:
    leader = await three.leader()
    await three.settled()
    three.cut_off("c")
    assert await publish(leader, "one") == Placement(0)
    await three["b"].crash()
    await three["b"].start()
    await three["a"].crash()
    three.hosts.heal()
    assert await three.elect() == "b"
    assert await publish(await three.leader(), "one") == Placement(0, [0], [True], ANY, ANY)


async def test_records_of_earlier_epochs_commit_only_with_the_epoch_record(
    autojump_clock: MockClock,
) -> None:
    options = ReplicationOptions(append_bytes=200)
    async with world(autojump_clock, "a", "b", "c", options=options) as w:
        leader = await w.leader()
        committed = await w.settled()
        w.cut_off("a")
        async with trio.open_nursery() as nursery:
            for n in range(10):
                nursery.start_soon(publish, leader, f"{n}")
                await trio.sleep(0.01)
            assert await w.elect() == "a"
        await trio.sleep(0.1)
        epoch = w["a"].records()[-1]
        assert epoch.kind == Kind.EPOCH
        assert epoch.epoch == 2
        assert epoch.lsn > committed
        for name in "bc":
            life = w[name].life
            assert life is not None
            life.threads.delay_s = lambda: 0.2
        w.hosts.heal()
        seen = set()
        for _ in range(200):
            await trio.sleep(0.05)
            status = w["a"].replica_manager.status(FIRST)
            assert status is not None
            seen.add(status.high_watermark)
        assert max(seen) > epoch.lsn
        assert [lsn for lsn in seen if committed < lsn <= epoch.lsn] == []


async def test_a_replica_that_opens_while_the_node_fails_hides_no_error(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a") as w:
        manager = w["a"].replica_manager
        late = PartitionId(FIRST.topic, FIRST.topic_id, 1)
        manager._stopping.set()  # This ends `run`, as another replica's disk error does.
        with trio.move_on_after(1) as cancelled_by_the_node:
            await manager.add(late, w.assignments[FIRST], w["a"].plan(late))
        assert cancelled_by_the_node.cancelled_caught
