"""Replicas whose logs start at different LSNs, because each trims at its own pace."""

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.replication.options import ReplicationOptions
from chronosdb.sched import RetryPolicy
from chronosdb.wire.messages import Deliver
from tests.node.replication.cluster import (
    FIRST,
    SMALL,
    START_MS,
    ReplicaCluster,
    begin_group,
    publish,
    world,
)

pytestmark = pytest.mark.long


class _Member(Member):
    """A group member that records the positions delivered to it."""

    id = 1
    subscription = 1

    def __init__(self) -> None:
        self.positions: list[int] = []
        self.handed_over = {}

    def take_back(self, partition: int, held: int, need: object) -> None:
        raise AssertionError(f"asked to release {need} of {held} events of partition {partition}")

    def capacity(self) -> int:
        return 1000

    def deliver(self, message: Deliver, count: int) -> None:
        positions = message.positions.cast("q").tolist()
        assert len(positions) == count
        self.positions += positions


async def _lead_with_a_longer_log(w: ReplicaCluster) -> Partition:
    """Elect b, and start a group at records that retention has already deleted on a."""
    leader = await w.leader()
    for n in range(40):
        assert await publish(leader, f"{n}", payload=bytes(200)) == Placement(n)
        await trio.sleep(0.1)
    await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
    assert await w.elect(prefer="b") == "b"
    second = await w.leader()
    assert w["a"].log().start_lsn > w["b"].log().start_lsn
    await begin_group(second, "g")
    await w.settled()
    return second


def _join(partition: Partition) -> _Member:
    member = _Member()
    partition.deliveries.open_group("g", RetryPolicy())
    partition.deliveries.set_members("g", Pool([member]), joined=True)
    return member


@pytest.mark.parametrize("full", [False, True])
async def test_a_group_skips_events_that_the_new_leader_has_deleted(
    autojump_clock: MockClock, *, full: bool
) -> None:
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        await _lead_with_a_longer_log(w)
        if full:
            w["a"].disk.capacity = w["a"].disk.used_bytes
        # Set the leader directly: fencing would fail on a full disk.
        w.change(FIRST, leader="a", epoch=3)
        await trio.sleep(1)
        third = await w.leader()
        member = _join(third)
        await trio.sleep(1)
        w.check()
        first = third.first_position
        assert 0 < first < 40
        assert member.positions == list(range(first, 40))
        if not full:
            assert third.groups["g"].cursor.low == first


async def test_corruption_below_the_leaders_log_start_needs_no_repair(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        second = await _lead_with_a_longer_log(w)
        damaged = next(record for record in w["b"].records() if record.kind == Kind.FIRE)
        assert w["b"].flip(damaged, 50)
        _join(second)
        await trio.sleep(3)
        status = w["b"].replica_manager.status(FIRST)
        assert status is not None
        assert status.role == "damaged"
        assert await w.elect() == "a"
        third = await w.leader()
        for n in range(5):
            assert isinstance(await publish(third, f"more-{n}"), Placement)
            await trio.sleep(1)
        await w.settled()
        assert w["b"].log().start_lsn > damaged.lsn
        await w["a"].crash()
        w.change(FIRST, isr=("b",))
        assert await w.elect() == "b"
        assert isinstance(await publish(await w.leader(), "last"), Placement)


async def test_a_follower_delays_retention_until_it_has_caught_up(
    autojump_clock: MockClock,
) -> None:
    """Until the rewritten events arrive, the old segments hold the follower's only copy."""
    options = ReplicationOptions(append_bytes=600, catch_up_bytes_per_s=600)
    set_up = {**SMALL, "retention": RetentionLimits(nbytes=20_000), "options": options}
    async with world(autojump_clock, "a", "b", **set_up) as w:
        leader = await w.leader()
        await publish(leader, "far", due_ms=START_MS + 1_000_000)
        for n in range(90):
            if n == 60:
                await w["b"].stop()
                w.change(FIRST, isr=("a",))
            await publish(leader, f"{n}", payload=bytes(200))
            await trio.sleep(0.1)
        await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
        behind_lsn = w["b"].log().end_lsn
        assert 0 < w["a"].log().start_lsn < behind_lsn
        await w["b"].start()
        await trio.sleep(3)
        assert behind_lsn < w["b"].log().end_lsn < w["a"].log().end_lsn
        await w["a"].crash()
        w.change(FIRST, leader="b", epoch=3, isr=("b",))
        assert (await w.leader()).find(b"far") is not None


async def test_a_partly_copied_replica_delivers_its_events_after_an_unclean_election(
    autojump_clock: MockClock,
) -> None:
    options = ReplicationOptions(append_bytes=600, catch_up_bytes_per_s=600)
    set_up = {**SMALL, "retention": RetentionLimits(nbytes=20_000), "options": options}
    async with world(autojump_clock, "a", "b", **set_up) as w:
        leader = await w.leader()
        await w["b"].stop()
        w.change(FIRST, isr=("a",))
        for n in range(150):
            due_ms = START_MS + 7000 + 100 * n
            await publish(leader, f"{n}", payload=bytes(200), due_ms=due_ms)
            await trio.sleep(0.1)
        await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
        await w["b"].start()
        await trio.sleep(15)
        assert 0 < w["b"].log().start_lsn < w["b"].log().end_lsn < w["a"].log().end_lsn
        await w["a"].crash()
        w.change(FIRST, leader="b", epoch=3, isr=("b",))
        alone = await w.leader()
        await begin_group(alone, "g")
        member = _join(alone)
        await trio.sleep(20)
        w.check()
        stored = alone.end_offset - w["b"].log().segments()[0].start.offset
        assert len(member.positions) == stored
        assert alone.groups["g"].cursor.lag(alone.end_position) == stored


@pytest.mark.parametrize(("name", "place"), [("b", 0), ("a", -1)])
async def test_corruption_found_by_dedup_expiry_crashes_no_node(
    autojump_clock: MockClock, name: str, place: int
) -> None:
    commit = CommitOptions(dedup_window_ms=10_000, checkpoint_interval_ms=5000, group_bytes=1024)
    async with world(autojump_clock, "a", "b", **{**SMALL, "commit": commit}) as w:
        leader = await w.leader()
        for n in range(40):
            assert await publish(leader, f"{n}", payload=bytes(200)) == Placement(n)
        # Expiry reads the log only in a partition that has stored results.
        w[name].replica_manager._replicas[1, 0].opened.state.results.add(b"token", 1)
        await trio.sleep(6)
        damaged = [r for r in w[name].records() if r.kind == Kind.PUBLISH][place]
        assert w[name].flip(damaged, 50)
        await trio.sleep(60)
        await publish(leader, "not saved yet")
        await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
        for n in range(3):
            await publish(leader, f"more-{n}")
            await trio.sleep(10)
            w.check()
        if name == "a":
            await w.elect()
        assert isinstance(await publish(await w.leader(), "last"), Placement)
        await w.settled()
        assert list(w["a"].log().scan())[-5:] == list(w["b"].log().scan())[-5:]
