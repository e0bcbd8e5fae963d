"""A follower that has missed many small write groups takes them in a few commits."""

from random import Random

import pytest
import trio

from chronosdb.wal import LogOptions
from tests.node.replication.cluster import Host, ReplicaCluster, publish, world
from tests.support.soak import soak_after

pytestmark = pytest.mark.long

GROUPS = 150


async def _follower_that_was_away(w: ReplicaCluster) -> Host:
    leader = await w.leader()
    await publish(leader, "before")
    await w.settled()
    await w["c"].crash()
    for number in range(GROUPS):
        await publish(leader, f"{number:0100}")
    await w["c"].start()
    w["c"].disk.calls.clear()
    return w["c"]


@pytest.mark.parametrize("segment_bytes", [16 * 1024, 1024 * 1024])
async def test_a_follower_does_not_repeat_the_leaders_syncs(clock, segment_bytes) -> None:
    async with world(
        clock,
        "a",
        "b",
        "c",
        log_options=LogOptions(segment_bytes=segment_bytes, max_record_bytes=4096),
    ) as w:
        host = await _follower_that_was_away(w)
        await w.settled()
        assert host.disk.calls.count("fdatasync") < GROUPS / 5
        await host.crash()
        assert host.records() == w["a"].records()


@pytest.mark.parametrize("call", soak_after(4, [12, 18, 24, 30, *range(1, 50, 2)]))
async def test_a_power_cut_during_the_catch_up_leaves_a_prefix(clock, call) -> None:
    async with world(
        clock, "a", "b", "c", log_options=LogOptions(segment_bytes=16 * 1024, max_record_bytes=4096)
    ) as w:
        host = await _follower_that_was_away(w)
        host.disk.cut_power_at(call)
        await trio.sleep(3)
        assert not host.disk.armed
        await host.crash(Random(call))
        assert not host.log().recovery.corruption
        kept = host.records()
        assert kept == w["a"].records()[: len(kept)]
        await host.start()
        await w.settled()
        assert host.records() == w["a"].records()
