"""The follower role: appends, fencing, retention and lost files."""

from typing import Any, Final
from unittest.mock import ANY

import pytest
import trio
from msgspec import structs
from trio.testing import MockClock

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.integrity.quarantine import awaiting_republish
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.replication import applier
from chronosdb.node.replication.fences import Fences
from chronosdb.node.replication.follower import CommittedLost
from chronosdb.node.replication.messages import (
    AppendItem,
    AppendRequest,
    AppendResponse,
    AppendResult,
    BadMessage,
    BeginItem,
    FenceRequest,
    PlainPoint,
    Status,
    Trust,
    decode,
    encode,
)
from chronosdb.wal import LogFailed
from chronosdb.wire.errors import NotLeader
from tests.node.replication.cluster import (
    DATA,
    FIRST,
    SMALL,
    START_MS,
    Host,
    ReplicaCluster,
    no_space_for,
    publish,
    world,
)
from tests.support.waiting import until

SECOND: Final = PartitionId("t", 1, 1)


async def _leaderless_follower(w: ReplicaCluster, *, records: int = 3) -> Host:
    """Replicate some records, crash the leader, and return the follower."""
    leader = await w.leader()
    for n in range(records):
        await publish(leader, f"{n}")
    await w.settled()
    await w["a"].crash()
    return w["b"]


async def _begin(host: Host, epoch: int) -> int:
    response = await host.replica_manager._begin(BeginItem(1, 0, epoch))
    assert response.status is Status.OK
    return response.session


def _item(epoch: int, session: int, lsn: int, raw: bytes = b"", high: int = 0) -> AppendItem:
    return AppendItem(1, 0, epoch, session, lsn, high, 0, None, True, raw)


async def test_an_append_from_an_earlier_session_is_rejected(two) -> None:
    leader = await two.leader()
    host = two["b"]
    committed = await two.settled()
    two.cut_off("a")
    await publish(leader, "uncommitted", acks=int(Acks.LEADER))
    raw = two["a"].log().raw(committed, 1)
    old = await _begin(host, 1)
    await host.append(_item(1, old, committed, raw))
    await _begin(host, 1)
    response = await host.append(_item(1, old, committed))
    assert response.status is Status.AGAIN
    assert host.log().end_lsn == committed + len(raw)


async def test_a_duplicate_append_is_stored_once(two) -> None:
    host = await _leaderless_follower(two)
    log = host.log()
    last = host.records()[-1].lsn
    raw = log.raw(last, 1)
    # As if the last record were not there yet.
    session = await _begin(host, 2)
    two["b"].replica_manager._replicas[1, 0]._follower.high_watermark = last  # type: ignore[union-attr]
    item = _item(2, session, last, raw)
    assert (await host.append(item)).end_lsn == log.end_lsn
    assert (await host.append(item)).status is Status.AGAIN
    assert (await host.append(item)).status is Status.AGAIN
    assert host.log().end_lsn == log.end_lsn


async def test_records_at_the_wrong_lsn_are_rejected(two) -> None:
    host = await _leaderless_follower(two)
    log = host.log()
    end = log.end_lsn
    raw = log.raw(0, 1)
    session = await _begin(host, 2)
    assert (await host.append(_item(2, session, end + 64, raw))).status is Status.AGAIN
    session = await _begin(host, 2)
    assert (await host.append(_item(2, session, end, raw))).status is Status.AGAIN
    assert host.log().end_lsn == end


async def test_a_fence_rejects_older_epochs_even_after_a_power_cut(three) -> None:
    host = await _leaderless_follower(three)
    session = await _begin(host, 1)
    fenced = await host.replica_manager.fence(FenceRequest([(1, 0, 5)]))
    end = host.log().end_lsn
    assert fenced.positions == [(1, 0, 1, end)]
    response = await host.append(_item(1, session, end))
    assert response == AppendResult(Status.STALE, 5)
    await host.crash()
    await host.start()
    begun = await host.replica_manager._begin(BeginItem(1, 0, 4))
    assert begun.status == Status.STALE
    assert begun.epoch == 5
    await _begin(host, 5)


async def test_fencing_is_idempotent_and_omits_unknown_partitions(two) -> None:
    host = await _leaderless_follower(two)
    first = await host.replica_manager.fence(FenceRequest([(1, 0, 5), (9, 9, 2)]))
    again = await host.replica_manager.fence(FenceRequest([(1, 0, 5)]))
    less = await host.replica_manager.fence(FenceRequest([(1, 0, 2)]))
    assert first == again == less
    assert len(first.positions) == 1


async def test_a_fence_that_cannot_be_written_is_not_confirmed(two) -> None:
    host = await _leaderless_follower(two)
    host.disk.capacity = host.disk.used_bytes
    assert (await host.replica_manager.fence(FenceRequest([(1, 0, 5)]))).positions == []


async def test_an_unknown_partition_is_reported_absent(two) -> None:
    host = two["b"]
    begun = await host.replica_manager._begin(BeginItem(7, 0, 1))
    response = await host.append(AppendItem(7, 0, 1, 1, 0, 0, 0, None, True, b""))
    assert begun.status == Status.ABSENT
    assert response.status == Status.ABSENT


async def test_a_follower_never_discards_committed_records(two) -> None:
    host = await _leaderless_follower(two)
    end = host.log().end_lsn
    session = await _begin(host, 2)
    follower: Any = host.replica_manager._replicas[1, 0]._follower
    with pytest.raises(CommittedLost, match="was committed"):
        await follower.append(_item(2, session, 0))
    reset = PlainPoint(0, 0, 0, 0)
    item = AppendItem(1, 0, 2, session, 0, 0, 0, reset, True, b"")
    with pytest.raises(CommittedLost):
        await follower.append(item)
    assert host.log().end_lsn == end


async def test_a_disk_failure_stops_only_the_followers_node(three) -> None:
    leader = await three.leader()
    await three.settled()
    life = three["b"].life
    assert life is not None
    three["b"].disk.fail_at(1)
    assert await publish(leader, "one") == Placement(0)
    await life.ended.wait()
    assert any(isinstance(error, LogFailed) for error in life.errors)
    life.errors.clear()
    assert await publish(leader, "two") == Placement(1)


@pytest.mark.long
async def test_a_follower_with_a_full_disk_lags_and_then_catches_up(three) -> None:
    leader = await three.leader()
    await three.settled()
    three["b"].disk.capacity = three["b"].disk.used_bytes
    for n in range(40):
        payload = bytes(100_000)
        assert await publish(leader, f"{n}", payload=payload) == Placement(n)
    status = three["a"].replica_manager.status(FIRST)
    assert status is not None
    assert status.lag["b"] > 0
    three["b"].disk.capacity = 1 << 40
    await three.settled()


async def _fill(w: ReplicaCluster, count: int) -> None:
    leader = await w.leader()
    for n in range(count):
        placed = await publish(leader, f"{leader._state.epoch}-{n}", payload=bytes(200))
        assert isinstance(placed, Placement)
        await trio.sleep(0.1)
        if n % 10 == 9:
            await leader.trimmer.run(START_MS + int(trio.current_time() * 1000))


@pytest.mark.long
async def test_followers_apply_the_leaders_retention_and_keep_pending_events(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        await publish(await w.leader(), "far", due_ms=START_MS + 10_000_000)
        await _fill(w, 60)
        await w.settled()
        await trio.sleep(2)
        await _fill(w, 1)
        await w.settled()
        assert w["a"].log().start_lsn > 4096
        assert w["b"].log().start_lsn > 4096
        await w["a"].crash()
        w.change(FIRST, isr=("b",))
        assert await w.elect() == "b"
        leader = await w.leader()
        assert leader.find(b"far") is not None
        assert len(leader.timers.pending) == 1


@pytest.mark.long
async def test_a_replica_behind_the_leaders_log_start_is_reset(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        leader = await w.leader()
        await publish(leader, "far", due_ms=START_MS + 10_000_000)
        done: list[object] = []
        leader.create_group("g", "earliest", done.append)
        await w.settled()
        await w["b"].crash()
        w.change(FIRST, isr=("a",))
        leader.create_group("h", "earliest", done.append)
        await trio.sleep(1)
        for name in ("g", "h"):
            leader.end_group(name, done.append)
        await _fill(w, 60)
        leader.create_group("late", "latest", done.append)
        assert w["a"].log().start_lsn > w["b"].log().end_lsn
        await w["b"].start()
        await w.settled()
        assert w["b"].log().start_lsn == w["a"].log().start_lsn
        await trio.sleep(1)
        assert w.assignments[FIRST].isr == ("a", "b")
        await w["a"].crash()
        w.change(FIRST, isr=("b",))
        assert await w.elect() == "b"
        leader = await w.leader()
        assert leader.find(b"far") is not None
        assert list(leader.groups) == ["late"]


@pytest.mark.long
@pytest.mark.parametrize("diverged", [False, True])
async def test_divergence_is_detected_after_retention_deleted_its_epochs(autojump_clock, diverged):
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        await publish(await w.leader(), "shared")
        shared_lsn = await w.settled()
        if diverged:
            w.cut_off("b")
            await publish(await w.leader(), "lost")
        await trio.sleep(2)
        await w["a"].crash()
        for epoch in (2, 3, 4):
            w.change(FIRST, leader="b", epoch=epoch, isr=("b",))
            await _fill(w, 60)
        w.hosts.heal()
        await w["a"].start()
        await w.settled()
        found = awaiting_republish(w["a"].disk, "/d/partitions").values()
        assert [manifest.from_lsn for manifest in found] == [shared_lsn] * diverged


@pytest.mark.long
async def test_a_replica_that_is_reset_twice_raises_no_alert(autojump_clock):
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        await w.leader()
        await w["b"].crash()
        w.change(FIRST, isr=("a",))
        await _fill(w, 60)
        await w["b"].start()
        await until(lambda: w["b"].replica_manager.status(FIRST).end_lsn >= 4096, 10, every_s=0.005)
        await w["b"].crash()
        assert w["b"].records() == []
        await trio.sleep(2)  # the ids leave the dedup window
        await _fill(w, 60)
        assert w["a"].log().start_lsn > w["b"].log().end_lsn
        await w["b"].start()
        await w.settled()
        assert w["b"].replica_manager.repairs.quarantined == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("has_bad_disk", "trust"), [(False, Trust.UNVERIFIED), (True, Trust.INCOMPLETE)]
)
async def test_a_replica_that_retention_overtook_is_not_taken_for_a_bad_disk(
    autojump_clock, has_bad_disk, trust
):
    """Otherwise one real bad disk among the other two would block every election."""
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        await w.leader()
        await w["b"].crash()
        if has_bad_disk:
            _lose_files(w["b"])
            await w["a"].crash()
            await w["b"].start()
            await w["b"].crash()
            await w["a"].start()
        w.change(FIRST, leader="a", epoch=2, isr=("a",))
        await _fill(w, 60)
        await w["b"].start()
        await until(lambda: w["b"].replica_manager.status(FIRST).end_lsn >= 4096, 10, every_s=0.005)
        await w["b"].crash()
        fences = Fences(w["b"].disk, "/d/fences")
        assert fences.is_incomplete("1-0")
        assert fences.trust("1-0") is trust


def _lose_files(host: Host) -> None:
    """Delete the first partition's directory."""
    for name in host.disk.listdir("/d/partitions/1-0"):
        host.disk.unlink(f"/d/partitions/1-0/{name}")
    host.disk._directories.discard("/d/partitions/1-0")


async def test_a_replica_that_lost_its_files_is_no_witness_until_it_catches_up(three) -> None:
    leader = await three.leader()
    await three["c"].crash()
    await publish(leader, "one")
    await three["b"].crash()
    _lose_files(three["b"])
    three.change(FIRST, epoch=2, leader="")
    await three["a"].crash()
    for name in "bc":
        await three[name].start()
    assert await three.elect() == ""
    await three["b"].crash()
    await three["b"].start()
    assert await three.elect() == ""
    await three["a"].start()
    assert await three.elect() == "a"
    assert isinstance(again := await publish(await three.leader(), "one"), Placement)
    assert again.duplicates == [True]
    await three.settled()
    assert len(await three.fence(FIRST, 9)) == 3


async def test_an_incomplete_replica_becomes_a_witness_after_an_unclean_election(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a") as w:
        await publish(await w.leader(), "given up")
        await w["a"].crash()
        _lose_files(w["a"])
        w.change(FIRST, epoch=2, leader="")
        await w["a"].start()
        assert await w.elect() == ""
        w.change(FIRST, epoch=3, leader="a")
        assert await publish(await w.leader(), "one") == Placement(0)
        await w["a"].crash()
        w.change(FIRST, epoch=4, leader="")
        await w["a"].start()
        assert await w.elect() == "a"
        assert await publish(await w.leader(), "one") == Placement(0, [0], [True], ANY, ANY)


async def test_a_new_empty_replica_is_a_witness(three) -> None:
    await three["b"].crash()
    await three["c"].crash()
    three.place(SECOND, "a", "b", "c")
    await three["a"].crash()
    three.change(SECOND, epoch=2, leader="")
    for name in "bc":
        await three[name].start()
    assert await three.elect(SECOND) in {"b", "c"}
    await three.leader(SECOND)


@pytest.mark.long
async def test_followers_do_not_pile_up_timers_that_have_fired(autojump_clock: MockClock) -> None:
    commit = CommitOptions(checkpoint_interval_ms=5000)
    async with world(autojump_clock, "a", "b", commit=commit) as w:
        leader = await w.leader()
        for n in range(50):
            await publish(leader, f"{n}", due_ms=START_MS + 3000 + n)
        await trio.sleep(20)
        replica = w["b"].replica_manager._replicas[1, 0]._open
        assert replica is not None
        assert len(replica.state.timers.pending) == 0
        assert replica.state.timers.wheel.next_wakeup_ms() is None


async def test_a_dropped_replica_is_closed_and_removed_from_the_fences(two) -> None:
    await two.leader()
    host = two["b"]
    await host.replica_manager.fence(FenceRequest([(1, 0, 5)]))
    await host.replica_manager.drop(FIRST)
    assert host.replica_manager.held() == []
    assert host.replica_manager.status(FIRST) is None
    assert FIRST.directory.encode() not in host.disk.read_file("/d/fences")
    await host.replica_manager.add(FIRST, two.assignments[FIRST], host.plan(FIRST))
    assert host.replica_manager.held() == [FIRST]


def test_an_unreadable_fences_file_stops_the_node(disk) -> None:
    disk.mkdir("/d")
    for body in (b"rubbish", b'{"format":2,"epochs":{},"parts":[]}'):
        disk.write_file_atomic("/d/fences", body)
        with pytest.raises(ConfigError, match="/d/fences"):
            Fences(disk, "/d/fences")


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x91\x91\x93\x01\x02\xe0", b"\x92\x01\x02"])
def test_malformed_messages_are_rejected(body: bytes) -> None:
    with pytest.raises(BadMessage):
        decode(body, FenceRequest)


async def test_a_malformed_request_gets_an_empty_response(two) -> None:
    await two.leader()
    assert two["a"].life is not None
    for method in ("begin", "append", "fence", "handover"):
        assert await two["a"].life.calls.request("b", method, b"rubbish") == b""


async def test_a_dropped_leader_does_not_wait_for_followers(two) -> None:
    leader = await two.leader()
    deposed: list[object] = []
    two["a"].replica_manager.on_deposed = deposed.append
    await two["b"].replica_manager.drop(FIRST)
    outcomes: list[object] = []

    async def wait() -> None:
        outcomes.append(await publish(leader, "one"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.sleep(0.1)
        with trio.fail_after(1):
            await two["a"].replica_manager.drop(FIRST)
    assert [type(outcome) for outcome in outcomes] == [NotLeader]
    assert deposed == [leader]


@pytest.mark.long
async def test_a_log_reset_waits_for_disk_space(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        leader = await w.leader()
        await publish(leader, "one")
        await w.settled()
        await w["b"].crash()
        w.change(FIRST, isr=("a",))
        await _fill(w, 60)
        assert w["a"].log().start_lsn > w["b"].log().end_lsn
        w["b"].disk.capacity = 1
        await w["b"].start()
        await trio.sleep(10)
        assert w["b"].log().start_lsn == 0
        w["b"].disk.capacity = 1 << 40
        await w.settled()
        assert w["b"].log().start_lsn > 0


async def test_an_append_request_without_items_is_answered(two) -> None:
    await two.leader()
    body = await two["a"].life.calls.request("b", "append", encode(AppendRequest([])))
    assert decode(body, AppendResponse).answers == []


async def test_a_record_that_was_damaged_on_its_way_ends_the_session(two) -> None:
    host = await _leaderless_follower(two)
    end = host.log().end_lsn
    session = await _begin(host, 2)
    assert (await host.append(_item(2, session, end))).status is Status.OK
    assert (await host.append(_item(2, session, end, b"rubbish" * 20))).status is Status.AGAIN
    assert (await host.append(_item(2, session, end))).status is Status.AGAIN
    assert host.log().end_lsn == end


async def test_a_follower_that_cannot_note_its_regression_takes_no_records(two) -> None:
    host = await _leaderless_follower(two)
    item = structs.replace(_item(2, await _begin(host, 2), host.log().end_lsn), regressed=True)
    with no_space_for(host, "open", "fences.tmp"):
        assert (await host.append(item)).status is Status.FULL
    assert (await host.append(item)).status is Status.OK


async def test_a_node_with_a_stalled_disk_confirms_no_fence(two, monkeypatch) -> None:
    host = await _leaderless_follower(two)
    with monkeypatch.context() as patch:
        patch.setattr(type(host.life.env.disk_watch), "is_stalled", lambda _: True)
        assert await two.fence(FIRST, 2) == {}
    assert set(await two.fence(FIRST, 2)) == {"b"}


async def test_an_outdated_assignment_is_ignored(two) -> None:
    outdated = two.assignments[FIRST]
    await two.settled()
    assert await two.elect(prefer="b") == "b"
    leader = await two.leader()
    two["b"].replica_manager.assign(FIRST, outdated)
    assert await publish(leader, "one") == Placement(0)


async def test_records_that_left_the_followers_cache_are_applied_from_disk(two, monkeypatch):
    monkeypatch.setattr(applier, "_KEPT_BYTES", 100)
    await _leaderless_follower(two)
    two.change(FIRST, leader="b", epoch=2, isr=("b",))
    leader = await two.leader()
    assert await leader.offsets_of([b"0", b"1", b"2"]) == [0, 1, 2]


@pytest.mark.long
async def test_a_follower_deletes_old_segments_once_it_can_note_that(autojump_clock) -> None:
    async with world(autojump_clock, "a", "b", **SMALL) as w:
        with no_space_for(w["b"], "open", ".start"):
            await _fill(w, 40)
            await trio.sleep(2)
            assert w["b"].log().start_lsn == 0 < w["a"].log().start_lsn
        await _fill(w, 20)
        await until(lambda: w["b"].log().start_lsn)


async def test_a_log_that_is_rolled_back_after_a_clean_stop_is_no_witness(two) -> None:
    """The stop deletes the journal, so only the watermarks know of its last records."""
    host = two["b"]
    await publish(await two.leader(), "old")
    await two.settled()
    host.empty_journal()
    path = f"{DATA.partition(FIRST.directory)}/{0:020d}.log"
    old = host.disk.read_file(path)
    await publish(await two.leader(), "new")
    await host.stop()
    await two["a"].crash()
    host.disk.write_file_atomic(path, old)
    host.disk.unlink(path.replace(".log", ".idx"))
    host.views.delete_range(b"")
    await host.start()
    assert await two.fence(FIRST, 2) == {}
