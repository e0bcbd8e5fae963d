"""Corrupt bytes and bad sectors in a cluster, repaired although no client reads them."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.node.scrub.support import EVENTS, SCRUB, corruption, fill, segments
from tests.support.in_cluster import cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("segment_kind")]


@asynccontextmanager
async def filled(clock):
    """Yield a client, and the nodes of a filled topic with its leader first."""
    async with cluster(clock, **SCRUB) as nodes, nodes.library() as db:
        await fill(db)
        [leader] = (await nodes.wait_for_leaders()).leaders
        await trio.sleep(0.5)
        yield db, sorted(nodes.running, key=lambda node: node.name != leader)


def replica(node):
    return node.mode.replica_manager.replicas()[0]


def last_byte(node):
    return replica(node).log.segments()[-1].nbytes + 63


async def repaired(node, source):
    """Wait until `node` has exactly the records of `source`."""
    await until(
        lambda: (
            not any(map(node.disk.has_media_errors, segments(node)))
            and replica(node).log is not None
            and replica(node).log.end_lsn == replica(source).log.end_lsn
        )
    )
    assert list(replica(node).log.scan()) == list(replica(source).log.scan())


async def test_leader_and_follower_are_repaired_without_an_election(autojump_clock):
    async with filled(autojump_clock) as (db, (leader, follower, intact)):
        term = replica(leader).leadership
        for node in (leader, follower):
            oldest, middle, newest = segments(node)
            node.disk.flip_bit(oldest, 20_000)
            node.disk.break_sector(middle, 0)
            node.disk.break_sector(newest, 5000)
            node.disk.flip_bit(newest, last_byte(node))
        await repaired(leader, intact)
        await repaired(follower, intact)
        assert replica(leader).leadership is term
        assert await corruption(db) == []


@pytest.mark.parametrize("victim", [0, 1], ids=["leader", "follower"])
async def test_a_bad_sector_at_the_end_of_the_log_is_repaired_while_running(
    autojump_clock, caplog, victim
):
    async with filled(autojump_clock) as (db, nodes):
        node = nodes[victim]
        node.disk.break_sector(segments(node)[-1], last_byte(node))
        await repaired(node, nodes[2])
        assert node.mode.replica_manager.repairs.quarantined == 0
        assert "no replica could repair" not in caplog.text
        assert (await db.publish("t", b"")).offset == EVENTS


async def test_a_bad_sector_in_the_newest_segment_is_repaired_at_start(autojump_clock):
    async with filled(autojump_clock) as (_, (node, _, intact)):
        await node.kill()
        node.disk.break_sector(segments(node)[-1], 5000)
        await node.start()
        await repaired(node, intact)
        assert node.mode.replica_manager.repairs.quarantined == 0


async def test_a_replica_with_an_unreadable_end_is_no_witness_until_copied_again(autojump_clock):
    async with filled(autojump_clock) as (_, (leader, node, _)):
        position = last_byte(node)
        end_lsn = replica(node).log.end_lsn
        await node.kill()
        node.disk.break_sector(segments(node)[-1], position)
        await node.start()
        assert await replica(node).position(0) is None
        with node.threads.held("_write"):
            await until(lambda: replica(node).log is not None)
            assert replica(node).log.end_lsn < end_lsn
            assert node.mode.replica_manager._fences.is_incomplete("1-0")
        await repaired(node, leader)


async def test_a_read_error_that_goes_away_costs_no_replica(autojump_clock):
    async with filled(autojump_clock) as (_, (leader, node, _)):
        path = segments(node)[-1]
        position = last_byte(node)
        await node.kill()
        node.disk.break_sector(path, position)
        await node.start()
        await trio.sleep(3)
        node.disk._inode(path).bad_blocks.clear()
        await repaired(node, leader)
        assert node.mode.replica_manager.repairs.quarantined == 0


async def test_corruption_is_reported_until_an_intact_replica_returns(autojump_clock):
    async with filled(autojump_clock) as (db, (leader, follower, intact)):
        await intact.stop()
        for node in (leader, follower):
            node.disk.flip_bit(segments(node)[1], 20_000)
        await trio.sleep(4)
        assert {one.node for one in await corruption(db)} == {leader.name, follower.name}
        await intact.start()
        await trio.sleep(4)
        assert await corruption(db) == []
