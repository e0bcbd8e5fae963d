"""Followers free their disk when idle, and bound their memory when checkpoints lag."""

import pytest
import trio

from chronosdb.node.partition.writing import checkpointer
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.proposals import Placement
from tests.node.replication.cluster import FIRST, SMALL, START_MS, fill, publish, world


@pytest.mark.long
@pytest.mark.parametrize("interval_ms", [500, 3_600_000])
async def test_an_idle_follower_deletes_what_its_leader_deleted(autojump_clock, interval_ms):
    commit = CommitOptions(
        dedup_window_ms=1000, checkpoint_interval_ms=interval_ms, group_bytes=1024
    )
    async with world(autojump_clock, "a", "b", **SMALL | {"commit": commit}) as w:
        await fill(w, "x", 40)
        await trio.sleep(4)
        # The deletion ends after the follower has heard of the last commit.
        w["a"].life.env.threads.delay_s = lambda: 0.05
        await (await w.leader()).trimmer.run(START_MS + int(trio.current_time() * 1000))
        await trio.sleep(1)
        oldest = w["b"].log().segments()[0]  # Each replica has its own segment boundaries.
        assert 0 < oldest.start.lsn <= w["a"].log().start_lsn < oldest.end.lsn


@pytest.mark.long
async def test_a_follower_with_lagging_checkpoints_commits_and_can_take_over(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(checkpointer, "_LAG_MIN_BYTES", 0)
    async with world(autojump_clock, "a", "b", commit=CommitOptions(checkpoint_bytes=100)) as w:
        await w.settled()
        with w["b"].life.env.threads.held("write"):
            await fill(w, "x", 30)
            # The limit is 7 ids, and the follower applies up to 6 events in one step.
            assert w["b"].replica_manager._replicas[1, 0].opened.state.dedup.unsaved <= 12
            w.change(FIRST, leader="b", epoch=2)
            await trio.sleep(1)
        await trio.sleep(1)
        leader = await w.leader()
        await publish(leader, "y")  # rejected: the new leader's checkpoint still lags
        await trio.sleep(0.1)
        assert isinstance(await publish(leader, "y"), Placement)
