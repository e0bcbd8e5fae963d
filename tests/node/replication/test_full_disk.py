"""A copy on a full disk: what its leader let go is room for what comes next."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.partition.trimming.trimmer import RetentionLimits
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.replication.options import ReplicationOptions
from chronosdb.node.runtime.future import await_callback
from chronosdb.wal import LogOptions
from chronosdb.wire.errors import ChronosError
from tests.node.replication.cluster import FIRST, START_MS, World, publish, world

_SMALL: Final = LogOptions(
    segment_bytes=4096,
    max_record_bytes=2048,
    allocate_min_bytes=4096,
    allocate_max_bytes=4096,
    disk_reserve_bytes=0,
)


_SET_UP: Final[dict[str, Any]] = {
    "log_options": _SMALL,
    "commit": CommitOptions(dedup_window_ms=1000, checkpoint_interval_ms=500, group_bytes=1024),
    "retention": RetentionLimits(nbytes=8192),
}


async def _fill(w: World, prefix: str, count: int) -> None:
    leader = await w.leader()
    for n in range(count):
        placed = await publish(leader, f"{prefix}{n}", payload=bytes(200))
        assert isinstance(placed, Placement)
        await trio.sleep(0.1)


@pytest.mark.parametrize("elected", [False, True])
async def test_a_follower_makes_room_by_itself(elected: bool, autojump_clock: MockClock) -> None:
    """Also one that was to lead, and had no room for that; it would be out of sync for long, or for ever."""
    async with world(autojump_clock, "a", "b", "c", **_SET_UP) as w:
        await _fill(w, "x", 100)
        await w.settled()
        await trio.sleep(2)
        if elected:
            await w["b"].stop()
            w["b"].disk.capacity = w["b"].disk.used_bytes
            await w["b"].start()
            w.change(FIRST, leader="b", epoch=2)
            await trio.sleep(1)
            assert w["b"].replica_manager.leading(FIRST) is None
            w.change(FIRST, leader="a", epoch=3)
        else:
            w["b"].disk.capacity = w["b"].disk.used_bytes
        await _fill(w, "y", 20)
        leader = await w.leader()
        await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
        assert 0 < w["a"].log().start_lsn < w["b"].log().end_lsn < w["a"].log().end_lsn
        await w.settled()


async def test_what_made_room_is_missed_by_who_asks_for_it_alone(
    autojump_clock: MockClock,
) -> None:
    """Its leader had stored it again, and was lost before that was here: the event is gone, the node is not."""
    options = ReplicationOptions(append_bytes=600, catch_up_bytes_per_s=600)
    async with world(autojump_clock, "a", "b", **_SET_UP, options=options) as w:
        leader = await w.leader()
        await publish(leader, "far", due_ms=START_MS + 1_000_000)
        await _fill(w, "x", 100)
        await w.settled()
        await trio.sleep(2)
        w["b"].disk.capacity = w["b"].disk.used_bytes
        w.change(FIRST, isr=("a",))
        await _fill(w, "y", 20)
        await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
        with trio.fail_after(10):
            while w["b"].log().start_lsn == 0:  # noqa: ASYNC110 - no event says so
                await trio.sleep(0.05)
        await w["a"].crash()
        w["b"].disk.capacity *= 2
        w.change(FIRST, leader="b", epoch=3, isr=("b",))
        alone = await w.leader()
        with trio.fail_after(10):
            assert isinstance(
                await publish(alone, "far", due_ms=START_MS + 2_000_000), ChronosError
            )
            with pytest.raises(ChronosError):
                await await_callback(partial(alone.change, b"far", START_MS + 2_000_000))
            assert await await_callback(partial(alone.change, b"far", None)) == "cancelled"
