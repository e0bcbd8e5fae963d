"""A follower on a full disk frees space by applying its leader's retention."""

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.replication.options import ReplicationOptions
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.wire.errors import ChronosError
from tests.node.replication.cluster import (
    FIRST,
    SMALL,
    START_MS,
    fill,
    publish,
    world,
)
from tests.support.waiting import until

pytestmark = pytest.mark.long


def _exhaust(disk):
    """Leave no free space, even after the replica deletes its event indexes to make some."""
    indexes = sum(len(disk.read_file(path)) for path in disk.files() if path.endswith(".events"))
    disk.capacity = disk.used_bytes - indexes


@pytest.mark.parametrize("elected", [False, True])
async def test_a_follower_frees_space_by_itself(elected: bool, autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", "c", **SMALL) as w:
        await fill(w, "x", 100)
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
            _exhaust(w["b"].disk)
        await fill(w, "y", 20)
        leader = await w.leader()
        await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
        assert 0 < w["a"].log().start_lsn < w["b"].log().end_lsn < w["a"].log().end_lsn
        await w.settled()


async def test_a_request_for_an_event_deleted_to_free_space_fails_cleanly(
    autojump_clock: MockClock,
) -> None:
    """The leader rewrote the event, but was lost before the follower received it."""
    options = ReplicationOptions(append_bytes=600, catch_up_bytes_per_s=600)
    async with world(autojump_clock, "a", "b", **SMALL, options=options) as w:
        leader = await w.leader()
        await publish(leader, "far", due_ms=START_MS + 1_000_000)
        await fill(w, "x", 100)
        await w.settled()
        await trio.sleep(2)
        _exhaust(w["b"].disk)
        w.change(FIRST, isr=("a",))
        await fill(w, "y", 20)
        await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))
        await until(lambda: w["b"].log().start_lsn != 0, 10, every_s=0.05)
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
