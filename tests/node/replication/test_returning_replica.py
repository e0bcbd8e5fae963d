"""A replica that is reassigned away and back starts empty, even if a node misses the change."""

from __future__ import annotations

import trio
from trio.testing import MockClock

from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.wal import MemoryKV
from tests.node.replication.cluster import FIRST, Host, publish, world


async def _drop(host: Host) -> None:
    """Drop the first partition's replica and delete its files."""
    await host.replica_manager.drop(FIRST)
    directory = f"/d/partitions/{FIRST.directory}"
    for name in host.disk.listdir(directory):
        host.disk.unlink(f"{directory}/{name}")
    host.disk.fsync_dir(directory)
    host.disk.rmdir(directory)
    host.views = MemoryKV()


async def test_a_leader_that_missed_the_reassignment_discards_old_progress(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b") as w:
        assert await publish(await w.leader(), "one") == Placement(0)
        await w.settled()
        w.change(FIRST, leaving=("b",))
        await trio.sleep(1)
        assert w.assignments[FIRST].isr == ("a",)
        w.deaf = frozenset("a")
        w.change(FIRST, replicas=("a",), leaving=())
        await _drop(w["b"])
        back = w.change(FIRST, replicas=("a", "b"))
        await w["b"].replica_manager.hold(FIRST, back, w["b"].plan(FIRST))
        w.deaf = frozenset()
        w.tell(FIRST)
        await trio.sleep(5)
        assert w.assignments[FIRST].isr == ("a", "b")
        await w["a"].crash()
        assert await w.elect() == "b"
        w.change(FIRST, isr=("b",))
        assert await publish(await w.leader(), "two") == Placement(1)


async def test_a_replica_about_to_be_dropped_does_not_rejoin_the_isr(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b") as w:
        assert await publish(await w.leader(), "one") == Placement(0)
        await w.settled()
        w.change(FIRST, leaving=("b",))
        await trio.sleep(1)
        w.deaf = frozenset("b")
        w.change(FIRST, replicas=("a",), leaving=())
        await trio.sleep(0.5)
        w.change(FIRST, replicas=("a", "b"))
        await trio.sleep(1)
        await _drop(w["b"])
        w.deaf = frozenset()
        await w["b"].replica_manager.hold(FIRST, w.assignments[FIRST], w["b"].plan(FIRST))
        await trio.sleep(5)
        assert w.assignments[FIRST].isr == ("a", "b")
        await w["a"].crash()
        assert await w.elect() == "b"
        w.change(FIRST, isr=("b",))
        assert await publish(await w.leader(), "two") == Placement(1)
