"""With periodic fsync, a power cut of all nodes loses at most the last interval."""

from dataclasses import replace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.sched import RetryPolicy
from tests.node.replication.cluster import (
    FIRST,
    SMALL,
    START_MS,
    ReplicaCluster,
    begin_group,
    publish,
    world,
)


async def _only_b_comes_back(w: ReplicaCluster) -> None:
    """Cut the power of both nodes, then restart and elect b."""
    for name in "ab":
        await w[name].crash()
    await w["b"].start()
    w.change(FIRST, isr=("b",))
    assert await w.elect() == "b"


async def test_an_idle_follower_syncs_within_the_interval(autojump_clock: MockClock) -> None:
    commit = CommitOptions(fsync="periodic", fsync_interval_ms=50)
    async with world(autojump_clock, "a", "b", commit=commit) as w:
        placed = await publish(await w.leader(), "one", due_ms=START_MS + 1_000_000)
        assert placed == Placement(0)
        await trio.sleep(0.2)
        await _only_b_comes_back(w)
        assert (await w.leader()).find(b"one") is not None


@pytest.mark.long
async def test_a_follower_syncs_rewritten_state_before_deleting_segments(
    autojump_clock: MockClock,
) -> None:
    set_up: dict[str, Any] = {
        **SMALL,
        "commit": replace(SMALL["commit"], fsync="periodic", fsync_interval_ms=3_600_000),
    }
    async with world(autojump_clock, "a", "b", **set_up) as w:
        leader = await w.leader()
        await begin_group(leader, "g")
        leader.deliveries.open_group("g", RetryPolicy())
        for n in range(60):
            await publish(leader, f"{n}", payload=bytes(200))
            await trio.sleep(0.1)
        leader.deliveries.group("g").purge([(0, 60)], SettleReason.PURGED, lambda _error: None)
        await trio.sleep(0.1)
        await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
        await trio.sleep(2)
        assert w["b"].log().start_lsn > 0
        await _only_b_comes_back(w)
        assert (await w.leader()).groups["g"].cursor.low == 60
