"""Whatever damages a packed segment costs a cluster at most one failed read (I14, I18)."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from chronosdb.node.replication import repair
from chronosdb.node.replication.messages import RecordRequest
from chronosdb.wal import CorruptRecord
from chronosdb.wire.errors import ChronosError
from tests.node.backup.support import Vault, pending
from tests.node.scrub.support import corruption, segments
from tests.support.in_cluster import cluster
from tests.support.packing import block_bounds, faults, pack

pytestmark = pytest.mark.long

EVENTS = 240
#: Long enough for a repair. The scrub begins only after a minute.
REPAIR_S = 1.5


def replica(node):
    return node.mode.replica_manager.replicas()[0]


async def pack_first(node):
    async with replica(node).log_lock:
        pack(replica(node).log, 0)


@asynccontextmanager
async def packed(clock, scrub_rate_bytes=4 << 20):
    """Yield a client, and the nodes of a topic with a packed segment, its leader first."""
    async with cluster(clock, scrub_rate_bytes=scrub_rate_bytes) as nodes, nodes.library() as db:
        await db.create_topic("t")
        for n in range(EVENTS):
            payload = b"remind user %d " % n * 20 if n < 200 else Random(n).randbytes(300)
            await db.publish("t", payload, message_id=str(n), after="30d")
        [leader] = (await nodes.wait_for_leaders()).leaders
        await trio.sleep(0.5)
        for node in nodes.running:
            await pack_first(node)
        yield db, sorted(nodes.running, key=lambda node: node.name != leader)


def ruin_block(node, number):
    path = segments(node)[0]
    node.disk.flip_bit(path, block_bounds(node.disk.read_file(path))[number])


def records(node):
    return list(replica(node).log.scan())


async def test_each_fault_costs_at_most_one_failed_read(clock):
    async with packed(clock, scrub_rate_bytes=0) as (_, (leader, follower, _)):
        path = segments(leader)[0]
        intact = leader.disk.read_file(path)
        expected = records(follower)
        failures = 0
        for name, strike in faults(intact):
            strike(leader.disk, path)
            replica(leader).log.release_files()
            try:
                assert records(leader) == expected, name
            except CorruptRecord:
                failures += 1
                await trio.sleep(REPAIR_S)
                assert records(leader) == expected, name
            await pack_first(leader)
            assert leader.disk.read_file(path) == intact, name
        assert failures > 20
        assert leader.mode.replica_manager.repairs.quarantined == 0


async def test_a_read_in_the_middle_of_a_block_gets_all_of_it_repaired(clock):
    async with packed(clock) as (db, (leader, follower, _)):
        ruin_block(leader, 1)
        lsn = next(one.lsn for one in records(follower) if one.lsn > 50_000)
        with pytest.raises(CorruptRecord):
            replica(leader).log.read(lsn)
        await trio.sleep(REPAIR_S)
        assert await corruption(db) == []
        assert records(leader) == records(follower)


async def test_a_node_that_sends_one_record_at_a_time_repairs_a_block(clock, monkeypatch):
    monkeypatch.setattr(repair, "RecordRequest", lambda *fields: RecordRequest(*fields[:4]))
    async with packed(clock) as (_, (leader, follower, _)):
        ruin_block(leader, 1)
        with pytest.raises(CorruptRecord):
            records(leader)
        await trio.sleep(REPAIR_S)
        assert records(leader) == records(follower)


async def test_what_no_replica_has_is_still_reported_after_a_repair(clock):
    async with packed(clock) as (db, nodes):
        for node in nodes:
            ruin_block(node, 2)
        ruin_block(nodes[0], 1)
        with pytest.raises(CorruptRecord) as first:
            records(nodes[0])
        await trio.sleep(REPAIR_S)
        assert replica(nodes[0]).log.read(first.value.lsn)
        assert nodes[0].name in {one.node for one in await corruption(db)}


async def test_the_second_backup_succeeds(clock):
    async with packed(clock) as (db, (leader, _, _)):
        expected = await pending(db)
        ruin_block(leader, 1)
        replica(leader).log.release_files()
        vault = Vault()
        with pytest.raises(ChronosError):
            await vault.create(db)
        await trio.sleep(REPAIR_S)
        await vault.create(db)
    async with vault.restored() as restored:
        assert await pending(restored) == expected


async def test_status_shows_damage_from_the_failed_read_until_the_repair(clock):
    async with packed(clock) as (db, (leader, follower, intact)):
        await intact.stop()
        for node in (leader, follower):
            ruin_block(node, 1)
        with pytest.raises(CorruptRecord):
            records(leader)
        for wait_s in (0, 5, 70):
            await trio.sleep(wait_s)
            assert leader.name in {one.node for one in await corruption(db)}
        await intact.start()
        await trio.sleep(70)
        assert await corruption(db) == []
        assert records(leader) == records(intact)


async def test_a_replica_that_starts_with_a_damaged_block_needs_no_new_copy(clock):
    async with packed(clock) as (_, (leader, follower, _)):
        await follower.kill()
        ruin_block(follower, 1)
        follower.views.discard()
        await follower.start()
        await trio.sleep(3)
        assert records(follower) == records(leader)
        assert follower.mode.replica_manager.repairs.quarantined == 0
