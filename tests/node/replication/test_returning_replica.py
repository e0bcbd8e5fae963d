"""A replica that is reassigned away and back starts empty, even if a node misses the change."""

import trio

from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.wal import MemoryKV
from tests.node.replication.cluster import FIRST, Host, publish


async def _drop(host: Host) -> None:
    """Drop the first partition's replica and delete its files."""
    await host.replica_manager.drop(FIRST)
    directory = f"/d/partitions/{FIRST.directory}"
    for name in host.disk.listdir(directory):
        host.disk.unlink(f"{directory}/{name}")
    host.disk.fsync_dir(directory)
    host.disk.rmdir(directory)
    host.views = MemoryKV()


async def test_a_leader_that_missed_the_reassignment_discards_old_progress(two) -> None:
    assert await publish(await two.leader(), "one") == Placement(0)
    await two.settled()
    two.change(FIRST, leaving=("b",))
    await trio.sleep(1)
    assert two.assignments[FIRST].isr == ("a",)
    two.deaf = frozenset("a")
    two.change(FIRST, replicas=("a",), leaving=())
    await _drop(two["b"])
    back = two.change(FIRST, replicas=("a", "b"))
    await two["b"].replica_manager.add(FIRST, back, two["b"].plan(FIRST))
    two.deaf = frozenset()
    two.tell(FIRST)
    await trio.sleep(5)
    assert two.assignments[FIRST].isr == ("a", "b")
    await two["a"].crash()
    assert await two.elect() == "b"
    two.change(FIRST, isr=("b",))
    assert await publish(await two.leader(), "two") == Placement(1)


async def test_a_replica_about_to_be_dropped_does_not_rejoin_the_isr(two) -> None:
    assert await publish(await two.leader(), "one") == Placement(0)
    await two.settled()
    two.change(FIRST, leaving=("b",))
    await trio.sleep(1)
    two.deaf = frozenset("b")
    two.change(FIRST, replicas=("a",), leaving=())
    await trio.sleep(0.5)
    two.change(FIRST, replicas=("a", "b"))
    await trio.sleep(1)
    await _drop(two["b"])
    two.deaf = frozenset()
    await two["b"].replica_manager.add(FIRST, two.assignments[FIRST], two["b"].plan(FIRST))
    await trio.sleep(5)
    assert two.assignments[FIRST].isr == ("a", "b")
    await two["a"].crash()
    assert await two.elect() == "b"
    two.change(FIRST, isr=("b",))
    assert await publish(await two.leader(), "two") == Placement(1)
