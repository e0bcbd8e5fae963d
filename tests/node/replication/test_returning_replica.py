"""A copy that moves away and comes back is a new one, also for a leader that heard of neither."""

from __future__ import annotations

import trio
from trio.testing import MockClock

from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.wal import MemoryKV
from tests.node.replication.cluster import FIRST, Host, publish, world


async def _drop(host: Host) -> None:
    """As a node does that is no replica any more."""
    await host.replica_manager.drop(FIRST)
    directory = f"/d/{FIRST.directory}"
    for name in host.disk.listdir(directory):
        host.disk.unlink(f"{directory}/{name}")
    host.disk.fsync_dir(directory)
    host.disk.rmdir(directory)
    host.views = MemoryKV()


async def test_a_copy_that_was_away_unnoticed_counts_for_nothing_it_had_before(
    autojump_clock: MockClock,
) -> None:
    """Its leader stood still meanwhile, and nothing is published that would show it."""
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


async def test_a_copy_that_is_about_to_go_is_not_taken_for_the_one_that_comes(
    autojump_clock: MockClock,
) -> None:
    """Its leader has heard that it went and came back; its own node hears the first of that much later."""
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
