"""Of two in-sync followers, one gets its records later, unless a commit depends on it."""

import trio

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.proposals import Placement
from tests.node.replication.cluster import ReplicaCluster, publish, world


async def _quiet_leader(w: ReplicaCluster) -> Partition:
    leader = await w.leader()
    await publish(leader, "allocates space")
    await trio.sleep(1)
    return leader


async def _publish_ms(leader: Partition, name: str, acks: Acks | None = None) -> float:
    began_s = trio.current_time()
    assert isinstance(await publish(leader, name, acks=acks), Placement)
    return (trio.current_time() - began_s) * 1000


async def test_the_spare_follower_gets_records_within_50_ms(three) -> None:
    assert await _publish_ms(await _quiet_leader(three), "one") < 1
    await trio.sleep(0.01)
    assert three["c"].log().end_lsn < three["b"].log().end_lsn == three["a"].log().end_lsn
    await trio.sleep(0.042)
    assert three["c"].records() == three["a"].records()


async def test_acks_all_waits_for_no_spare_follower(three) -> None:
    assert await _publish_ms(await _quiet_leader(three), "one", Acks.ALL) < 1
    assert three["c"].records() == three["a"].records()


async def test_a_silent_preferred_follower_delays_one_commit(three) -> None:
    leader = await _quiet_leader(three)
    three.cut_off("b")
    assert await _publish_ms(leader, "first") < 52
    assert max([await _publish_ms(leader, f"{n}") for n in range(5)]) < 1


async def test_a_slow_preferred_follower_becomes_the_spare(three) -> None:
    leader = await _quiet_leader(three)
    assert three["b"].life is not None
    three["b"].life.threads.delay_s = lambda: 0.004
    took_ms = []
    for n in range(5):
        took_ms.append(await _publish_ms(leader, f"{n}"))
        await trio.sleep(0.1)
    assert took_ms[0] > 7
    assert max(took_ms[1:]) < 1


async def test_among_many_peers_a_spare_waits_longer_unless_a_commit_needs_it(three):
    leader = await _quiet_leader(three)
    for other in "defghi":
        three["a"].life.replica_manager._sender(other)
    await _publish_ms(leader, "one")
    await trio.sleep(0.19)
    assert three["c"].log().end_lsn < three["a"].log().end_lsn
    await trio.sleep(0.02)
    assert three["c"].records() == three["a"].records()
    three.cut_off("b")
    assert await _publish_ms(leader, "two") < 52


async def test_among_many_peers_a_spares_records_join_its_next_request(autojump_clock):
    async with world(autojump_clock, "a", "b", "c", start=False) as three:
        three.place(second := PartitionId("t", 1, 1), "a", "c", "b")
        for host in three.nodes.values():
            await host.start()
        await publish(other := await three.leader(second), "allocates space")
        leader = await _quiet_leader(three)
        for name in "defghi":
            three["a"].life.replica_manager._sender(name)
        await _publish_ms(leader, "one")
        await trio.sleep(0.06)
        assert three["c"].log().end_lsn < three["a"].log().end_lsn
        await _publish_ms(other, "two")
        assert three["c"].records() == three["a"].records()
