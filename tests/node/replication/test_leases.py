"""A leader that loses its node lease, transfers leadership, or has a full disk."""

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.groups.subscription import Subscription
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.replication.messages import TransferRequest
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.sched import RetryPolicy
from chronosdb.wal import LogOptions
from chronosdb.wire.errors import NotLeader
from chronosdb.wire.messages import Subscribe
from tests.node.replication.cluster import (
    FIRST,
    SMALL,
    START_MS,
    fill,
    no_space_for,
    publish,
    world,
)


async def test_a_leader_without_a_lease_commits_but_does_not_serve(two) -> None:
    leader = await two.leader()
    assert two["a"].life is not None
    two["a"].life.lease.set(held=False)
    assert two["a"].replica_manager.leading(FIRST) is None
    assert not leader.deliveries.holds.may_send()
    assert await publish(leader, "under way") == Placement(0)
    two["a"].life.lease.set(held=True)
    assert two["a"].replica_manager.leading(FIRST) is leader
    assert leader.deliveries.holds.may_send()


async def test_a_leader_without_a_lease_does_not_busy_loop(two) -> None:
    leader = await two.leader()
    looked = 0
    may_send = leader.deliveries.holds.may_send

    def counted() -> bool:
        nonlocal looked
        looked += 1
        assert looked < 100, "busy"
        return may_send()

    leader.deliveries.holds.may_send = counted
    await await_callback(partial(leader.create_group, "g", "earliest"))
    leader.deliveries.open_group("g", RetryPolicy(ack_timeout_ms=5000))
    request = Subscribe(1, 1, "t", "g", "shared", "earliest", 10)
    sent: list[object] = []
    member = Subscription(1, request, "test", sent.append, lambda: True, monotonic_ms=lambda: 0)
    leader.deliveries.set_members("g", Pool([member]), joined=True)
    await publish(leader, "one")
    await trio.sleep(1)
    assert two["a"].life is not None
    two["a"].life.lease.set(held=False)
    await trio.sleep(30)
    assert looked < 10
    assert len(sent) == 1
    two["a"].life.lease.set(held=True)
    await trio.sleep(10)
    assert len(sent) > 1


async def test_a_release_to_a_stopping_leader_leaves_no_backlog_in_the_pool(two) -> None:
    leader = await two.leader()
    await await_callback(partial(leader.create_group, "g", "earliest"))
    leader.deliveries.open_group("g", RetryPolicy(ack_timeout_ms=5000))
    request = Subscribe(1, 1, "t", "g", "shared", "earliest", 10)
    member = Subscription(1, request, "test", [].append, lambda: True, monotonic_ms=lambda: 0)
    pool = Pool([member])
    leader.deliveries.set_members("g", pool, joined=True)
    await publish(leader, "one")
    await trio.sleep(1)
    group = leader.deliveries.group("g")
    leader.deliveries.stop()
    group.requeue(member, [(0, 1)], 1, cause="unstarted", generation=0)
    had_backlog = pool.note_backlog(group.host.wake, has_events=False)
    assert not had_backlog


async def test_a_transfer_pauses_writes_briefly_and_needs_a_caught_up_target(three) -> None:
    leader = await three.leader()
    await publish(leader, "one")
    replicas = three["a"].replica_manager
    assert not await replicas.prepare_transfer(TransferRequest(1, 0, 7, "b"))
    assert not await replicas.prepare_transfer(TransferRequest(1, 0, 1, "nobody"))
    assert await replicas.prepare_transfer(TransferRequest(1, 0, 1, "b"))
    placed: list[object] = []
    async with trio.open_nursery() as nursery:

        async def wait() -> None:
            placed.append(await publish(leader, "two"))

        nursery.start_soon(wait)
        await trio.sleep(0.5)
        assert placed == []
    assert placed == [Placement(1)]
    assert await replicas.prepare_transfer(TransferRequest(1, 0, 1, "b"))
    assert await three.elect(prefer="b") == "b"
    assert await publish(await three.leader(), "three") == Placement(2)
    three.cut_off("c")
    await publish(await three.leader(), "four")
    with trio.fail_after(2):
        assert not await three["b"].replica_manager.prepare_transfer(TransferRequest(1, 0, 2, "c"))


async def test_a_cancelled_transfer_resumes_writes(three) -> None:
    leader = await three.leader()
    three.cut_off("c")
    await publish(leader, "one")
    with trio.move_on_after(0.1) as asking:
        await three["a"].replica_manager.prepare_transfer(TransferRequest(1, 0, 1, "c"))
    assert asking.cancelled_caught
    with trio.fail_after(5):
        assert await publish(leader, "two") == Placement(1)


@pytest.mark.parametrize("free", [0, 100_000], ids=["nothing", "records"])
async def test_a_leader_without_space_for_its_epoch_record_steps_down(
    autojump_clock: MockClock, free: int
) -> None:
    options = LogOptions(disk_floor_bytes=1 << 20)
    async with world(autojump_clock, "a", "b", "c", log_options=options, start=False) as w:
        w["a"].disk.capacity = free
        for name in "abc":
            await w[name].start()
        await trio.sleep(3)
        assert w["a"].life is not None
        assert set(w["a"].life.lease.refusals) == {(1, 0, 1)}
        assert await w.elect(prefer="a") in {"b", "c"}
        assert await publish(await w.leader(), "one") == Placement(0)
        w["a"].disk.capacity = 1 << 40
        await trio.sleep(3)
        await w.settled()
        assert await w.elect(prefer="a") == "a"
        assert await publish(await w.leader(), "two") == Placement(1)


async def test_a_sole_replica_is_elected_once_it_has_disk_space(autojump_clock: MockClock) -> None:
    options = LogOptions(disk_floor_bytes=1 << 20)
    async with world(autojump_clock, "a", log_options=options, start=False) as w:
        w["a"].disk.capacity = 100_000
        await w["a"].start()
        for _ in range(10):
            await trio.sleep(0.35)
            assert await w.elect() == ""
        w["a"].disk.capacity = 1 << 40
        await trio.sleep(1.1)
        assert await w.elect() == "a"
        assert await publish(await w.leader(), "one") == Placement(0)


async def test_a_transfer_ends_at_once_when_its_leader_is_deposed(three) -> None:
    leader = await three.leader()
    three["c"].life.calls.serve_without_task("append", lambda *_: None)
    await publish(leader, "one")
    outcomes = []

    async def transfer() -> None:
        request = TransferRequest(1, 0, 1, "c")
        outcomes.append(await three["a"].replica_manager.prepare_transfer(request))

    three.nursery.start_soon(transfer)
    await trio.sleep(0.5)
    assert outcomes == []
    three.change(FIRST, leader="b", epoch=2)
    await trio.sleep(0.05)
    assert outcomes == [False]


async def test_a_leader_deletes_old_segments_once_it_can_note_that(autojump_clock) -> None:
    async with world(autojump_clock, "a", **SMALL) as w:
        await fill(w, "x", 40)
        leader = await w.leader()
        with no_space_for(w["a"], "open", ".start"):
            await leader.trimmer.run(START_MS + 10_000)
        assert w["a"].log().start_lsn == 0
        await leader.trimmer.run(START_MS + 10_000)
        assert w["a"].log().start_lsn > 0


async def test_a_deposed_leader_deletes_no_segments(autojump_clock) -> None:
    async def drop() -> None:
        with pytest.raises(NotLeader):
            await leader._committer.drop_before(leader.applied_lsn)

    async with world(autojump_clock, "a", "b", **SMALL) as w:
        await fill(w, "x", 15)
        leader = await w.leader()
        leader.pause_writes(True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(drop)
            await trio.sleep(1)
            w.change(FIRST, leader="b", epoch=2)
        await drop()
        assert len(w["a"].log().segments()) > 1
