"""Quorum rules, and how replicas leave and join the ISR."""

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.replication import quorum
from chronosdb.node.replication.isr import IsrTracker
from chronosdb.node.replication.options import ReplicationOptions
from tests.node.replication.cluster import FIRST, ReplicaCluster, publish, world

_NODES = "abcde"
_SYNCED = st.dictionaries(st.sampled_from(_NODES), st.integers(0, 9))
_ISR = st.sets(st.sampled_from(_NODES), min_size=1).map(sorted)


@pytest.mark.long
@given(_ISR, _SYNCED)
def test_the_watermark_is_the_highest_lsn_on_a_quorum_and_the_leader(
    isr: list[str], synced: dict[str, int]
) -> None:
    leader = isr[0]
    lsn = quorum.watermark([isr], synced, leader)
    having = [node for node in isr if synced.get(node, 0) >= lsn]
    assert len(having) >= quorum.quorum(len(isr))
    assert leader in having
    more = [node for node in isr if synced.get(node, 0) > lsn]
    assert len(more) < quorum.quorum(len(isr)) or leader not in more


@pytest.mark.long
@given(_ISR, _ISR, _SYNCED)
def test_the_watermark_holds_for_both_isrs_during_a_change(
    isr: list[str], other: list[str], synced: dict[str, int]
) -> None:
    both = quorum.watermark([isr, other], synced, isr[0])
    assert both <= quorum.watermark([isr], synced, isr[0])
    assert quorum.holds(other, synced, both)


@pytest.mark.long
@given(_ISR, st.permutations(_NODES), _SYNCED, st.integers(0, 9), st.integers(1, 3))
def test_shrinking_keeps_min_insync_and_a_quorum(
    isr: list[str], lagging: list[str], synced: dict[str, int], high: int, min_insync: int
) -> None:
    rest = quorum.shrunk(isr, lagging, synced, high, min_insync)
    assert rest == tuple(isr) or (
        len(rest) >= min_insync and quorum.holds(rest, synced, high) and set(rest) < set(isr)
    )


@pytest.mark.long
@given(_ISR, _SYNCED, st.sets(st.sampled_from(_NODES)), st.integers(0, 9))
def test_growing_adds_one_replica_that_has_all_committed_records(
    isr: list[str], synced: dict[str, int], level: set[str], high: int
) -> None:
    larger = quorum.grown(isr, tuple(_NODES), level, synced, high)
    if larger != tuple(isr):
        (new,) = set(larger) - set(isr)
        assert new in level
        assert synced.get(new, 0) >= high
        assert quorum.holds(larger, synced, high)


@pytest.mark.parametrize(("replicas", "smallest"), [(1, 1), (2, 1), (3, 2), (4, 3), (5, 3), (7, 4)])
def test_min_insync_defaults_to_a_majority_except_with_two_replicas(
    replicas: int, smallest: int
) -> None:
    assert quorum.default_min_insync(replicas) == smallest


def _isr(w: ReplicaCluster) -> tuple[str, ...]:
    return w.assignments[FIRST].isr


@pytest.mark.long
async def test_a_dead_follower_leaves_the_isr_and_rejoins_after_catching_up(three) -> None:
    leader = await three.leader()
    await three.settled()
    await three["c"].crash()
    await trio.sleep(100)
    assert _isr(three) == ("a", "b", "c")
    await publish(leader, "one")
    await trio.sleep(4)
    assert _isr(three) == ("a", "b", "c")
    await trio.sleep(2)
    assert _isr(three) == ("a", "b")
    await three["c"].start()
    await three.settled()
    await trio.sleep(1)
    assert _isr(three) == ("a", "b", "c")


async def test_two_replicas_continue_with_one_after_the_lag_limit(two) -> None:
    leader = await two.leader()
    await two["b"].crash()
    with trio.fail_after(7):
        began = trio.current_time()
        assert await publish(leader, "one") == Placement(0)
        assert trio.current_time() - began > 4
    assert _isr(two) == ("a",)


async def test_commits_stop_rather_than_shrink_below_min_insync(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", "c", min_insync=2) as w:
        leader = await w.leader()
        await w["c"].crash()
        await publish(leader, "one")
        await trio.sleep(12)
        await w["b"].crash()
        with trio.move_on_after(60) as timeout:
            await publish(leader, "two")
        assert timeout.cancelled_caught
        assert _isr(w) == ("a", "b")
        await w["b"].start()
        with trio.fail_after(5):
            assert await publish(leader, "three") == Placement(2)


async def test_new_replicas_do_not_block_publishing_until_they_are_in_sync(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", "c", min_insync=2) as w:
        w.change(FIRST, replicas=("a",), isr=("a",))
        leader = await w.leader()
        for name in "bc":
            await w[name].crash()
        w.change(FIRST, replicas=("a", "b", "c"))
        with trio.fail_after(1):
            assert await publish(leader, "one") == Placement(0)
        await w["b"].start()
        await w.settled()
        await trio.sleep(1)
        assert _isr(w) == ("a", "b")
        await w["b"].crash()
        with trio.move_on_after(60) as timeout:
            await publish(leader, "two")
        assert timeout.cancelled_caught
        assert _isr(w) == ("a", "b")


@pytest.mark.parametrize("fate", ["unknown", "lost"])
async def test_both_isrs_count_while_a_proposal_is_undecided(two, fate: str) -> None:
    leader = await two.leader()
    await two.settled()
    two.proposals = fate
    told, two.deaf = two.deaf, frozenset("a")
    two.cut_off("b")
    with trio.move_on_after(40) as timeout:
        await publish(leader, "one")
    assert timeout.cancelled_caught
    assert _isr(two) == (("a",) if fate == "unknown" else ("a", "b"))
    two.proposals = "decided"
    two.deaf = told
    two.tell(FIRST)
    with trio.fail_after(10):
        assert await publish(leader, "two") == Placement(1)
    assert _isr(two) == ("a",)


async def test_a_rejected_proposal_is_retried(three) -> None:
    leader = await three.leader()
    three.proposals = "refused"
    three.cut_off("c")
    for n in range(15):
        assert await publish(leader, f"{n}") == Placement(n)
        await trio.sleep(1)
    assert _isr(three) == ("a", "b", "c")
    three.proposals = "decided"
    await trio.sleep(6)
    assert _isr(three) == ("a", "b")


async def test_a_new_replica_joins_an_isr_with_a_dead_member(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", "c", min_insync=2) as w:
        w.change(FIRST, replicas=("a", "b"), isr=("a", "b"))
        leader = await w.leader()
        await publish(leader, "one")
        await w["b"].crash()
        with trio.move_on_after(1) as timeout:
            await publish(leader, "two")
        assert timeout.cancelled_caught
        w.change(FIRST, replicas=("a", "b", "c"))
        with trio.fail_after(5):
            assert await publish(leader, "three") == Placement(2)
        assert "c" in _isr(w)


async def test_a_reassigned_replica_leaves_the_isr(three) -> None:
    leader = await three.leader()
    await publish(leader, "one")
    await three.settled()
    three.change(FIRST, leaving=("b",))
    await trio.sleep(1)
    assert _isr(three) == ("a", "c")
    three.change(FIRST, replicas=("a", "c"), leaving=())
    assert await publish(leader, "two") == Placement(1)
    assert leader is await three.leader()
    status = three["a"].replica_manager.status(FIRST)
    assert status is not None
    assert list(status.lag) == ["c"]


@pytest.mark.long
async def test_catch_up_is_rate_limited(autojump_clock: MockClock) -> None:
    options = ReplicationOptions(
        catch_up_bytes_per_s=10_000, lag_max_ms=500, append_bytes=1000, piece_bytes=10_000
    )
    async with world(autojump_clock, "a", "b", "c", options=options) as w:
        leader = await w.leader()
        await w["c"].crash()
        for n in range(100):
            await publish(leader, f"{n}", payload=bytes(1000))
            await trio.sleep(0.02)
        assert _isr(w) == ("a", "b")
        await w["c"].start()
        began = trio.current_time()
        await w.settled()
        assert 9 < trio.current_time() - began < 30


@pytest.mark.long
async def test_an_idle_healthy_partition_is_not_polled(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks: list[float] = []
    wanted = IsrTracker._wanted

    def look(self: IsrTracker) -> tuple[str, ...]:
        looks.append(trio.current_time())
        return wanted(self)

    monkeypatch.setattr(IsrTracker, "_wanted", look)
    async with world(autojump_clock, "a", "b", "c") as w:
        leader = await w.leader()
        await w.settled()
        await trio.sleep(2)
        looks.clear()
        await trio.sleep(100)
        assert looks == []
        await publish(leader, "one")
        await trio.sleep(2)
        assert looks == []
        w.cut_off("c")
        await publish(leader, "two")
        await trio.sleep(2)
        assert 1 <= len(looks) <= 4


async def test_a_leader_adopts_the_isr_from_the_answer_to_its_proposal(two) -> None:
    leader = await two.leader()
    await two.settled()
    two.deaf = frozenset("a")
    two.cut_off("b")
    with trio.fail_after(40):
        assert await publish(leader, "one") == Placement(0)


async def test_a_leader_adopts_no_isr_of_its_successor(two) -> None:
    leader = await two.leader()
    await two.settled()
    two.deaf = frozenset("a")
    two.cut_off("b")
    two.change(FIRST, leader="b", epoch=2, isr=("b",))
    with trio.move_on_after(40) as timeout:
        await publish(leader, "one")
    assert timeout.cancelled_caught
