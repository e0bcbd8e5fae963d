"""A follower's journal never brings back records that the replica has discarded."""

import trio

from chronosdb.node.partition.removal import remove_partition
from chronosdb.node.replication.messages import AppendItem, BeginItem, PlainPoint, Status
from chronosdb.wal.journal_replay import read_journal
from tests.node.replication.cluster import DATA, FIRST, Host, ReplicaCluster, no_space_for, publish


async def _follower_with_a_journaled_tail(w: ReplicaCluster) -> tuple[Host, int]:
    """Return a follower whose leader is dead, and where its uncommitted records begin."""
    leader = await w.leader()
    for name in ("allocates space", "committed"):
        await publish(leader, name)
    lsn = await w.settled()
    w.hosts.cut("b", "a")
    w.nursery.start_soon(publish, leader, "uncommitted")
    await trio.sleep(0.1)
    await w["a"].crash()
    [*_, last] = read_journal(w["b"].disk, DATA.journal).writes[FIRST.directory]
    assert last.lsn <= lsn < last.lsn + len(last.data)
    return w["b"], lsn


async def _first_append(host: Host, lsn: int, reset: PlainPoint | None = None) -> Status:
    """Act as a new leader whose log agrees with the host's up to `lsn`."""
    session = (await host.replica_manager._begin(BeginItem(1, 0, 2))).session
    return (await host.append(AppendItem(1, 0, 2, session, lsn, 0, 0, reset, True, b""))).status


async def _end_after_a_crash(host: Host) -> int:
    await host.crash()
    await host.start()
    return host.log().end_lsn


async def test_truncated_records_stay_discarded(two) -> None:
    host, lsn = await _follower_with_a_journaled_tail(two)
    assert await _first_append(host, lsn) is Status.OK
    assert await _end_after_a_crash(host) == lsn


async def test_a_truncation_is_not_taken_for_a_loss(two) -> None:
    host, lsn = await _follower_with_a_journaled_tail(two)
    await _first_append(host, lsn)
    await trio.sleep(2)  # The watermarks are synced.
    await _end_after_a_crash(host)
    assert await two.fence(FIRST, 3) == {"b": (1, lsn)}


async def test_a_reset_log_stays_empty(two) -> None:
    host, lsn = await _follower_with_a_journaled_tail(two)
    await _first_append(host, lsn, PlainPoint(0, 0, 0, 0))
    await trio.sleep(0.1)
    assert await _end_after_a_crash(host) == 0
    assert not host.log().recovery.corruption


async def test_a_replica_that_left_and_returned_starts_empty(two) -> None:
    host, _ = await _follower_with_a_journaled_tail(two)
    await host.replica_manager.drop(FIRST)
    remove_partition(host.disk, DATA, host.views, FIRST)
    await host.replica_manager.add(FIRST, two.assignments[FIRST], host.plan(FIRST))
    assert await _end_after_a_crash(host) == 0
    assert host.log().recovery.torn_bytes == 0
    assert not host.log().recovery.corruption


async def test_a_quarantined_log_keeps_its_records_and_its_successor_gets_none(two) -> None:
    host, _ = await _follower_with_a_journaled_tail(two)
    assert await _first_append(host, 0) is Status.AGAIN
    await trio.sleep(0.1)
    assert await _end_after_a_crash(host) == 0
    assert not host.log().recovery.corruption
    [aside] = [path for path in host.disk.files() if "aside" in path and path.endswith(".log")]
    assert b"uncommitted" in host.disk.read_file(aside)


async def test_a_log_that_lost_replayed_records_is_incomplete(two) -> None:
    """A replay raises the watermarks, as a sync of the log would have."""
    host, _ = await _follower_with_a_journaled_tail(two)
    await trio.sleep(2)  # The watermarks are synced.
    await host.crash()
    path = f"{DATA.partition(FIRST.directory)}/{0:020d}.log"
    old = host.disk.read_file(path)
    host.empty_journal()
    host.disk.write_file_atomic(path, old)
    await host.start()
    assert await two.fence(FIRST, 3) == {}


async def test_a_journal_without_space_for_a_trim_is_deleted_whole(two) -> None:
    host = two["b"]
    for name in "xyz":
        await publish(await two.leader(), name)
    await two.settled()
    records = host.records()
    assert host.life.journal.nbytes
    with no_space_for(host, "open", ".start"):
        await host.life.loop.wait_for_trim()
    assert host.life.journal.nbytes == 0
    await host.crash()
    assert host.records() == records
