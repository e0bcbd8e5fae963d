"""Corrupt records are repaired from other replicas, or the log is quarantined."""

from dataclasses import replace
from typing import Any, Final

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.integrity.quarantine import ASIDE
from chronosdb.node.partition.views.epochs import Extent
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.committer import CommitOptions, Committer
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.replication import follower_progress, repair
from chronosdb.node.replication.messages import (
    AppendItem,
    BeginItem,
    RecordResponse,
    Status,
    encode,
)
from chronosdb.node.replication.repair import is_valid_source
from chronosdb.wal import CorruptRecord, LogOptions, Record
from chronosdb.wire.errors import NotLeader
from tests.node.replication.cluster import (
    FIRST,
    START_MS,
    Host,
    ReplicaCluster,
    batch,
    no_space_for,
    publish,
    world,
)
from tests.support.data_loss import remove
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("segment_kind")

#: Several segments after some publishes.
SMALL: Final = LogOptions(segment_bytes=16 * 1024, max_record_bytes=4096, index_interval_bytes=1024)
#: The same with small allocations, for tests with a nearly full disk.
TIGHT: Final = replace(
    SMALL, allocate_min_bytes=1024, allocate_max_bytes=1024, disk_reserve_bytes=0
)
DIRECTORY: Final = f"/d/partitions/{FIRST.directory}"


async def _filled(w: ReplicaCluster, events: int = 200) -> None:
    leader = await w.leader()
    for n in range(events):
        assert await publish(leader, f"id-{n}", payload=bytes(100)) == Placement(n)
    await w.settled()


def _flip(host: Host, record: Record, at: int = 40) -> None:
    assert host.flip(record, at)


def _ruin(host: Host) -> str:
    """Corrupt a segment header, which cannot be repaired, and return the file's name."""
    host.empty_journal()
    first = min(name for name in host.disk.listdir(DIRECTORY) if name.endswith(".log"))
    host.disk.damage(f"{DIRECTORY}/{first}", 8, bytes(16))
    return first


async def _whole(host: Host, records: list[Record]) -> None:
    """Wait until a replica holds `records` and is no longer marked as damaged."""
    with trio.fail_after(30):
        while host.replica_manager.status(FIRST).role == "damaged" or not _reads(host, records):  # type: ignore[union-attr]  # noqa: ASYNC110
            await trio.sleep(0.1)


def _reads(host: Host, records: list[Record]) -> bool:
    try:
        return host.records()[: len(records)] == records
    except CorruptRecord:
        return False


@pytest.mark.long
async def test_corruption_found_by_a_reader_is_repaired_without_failover(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL) as w:
        await _filled(w)
        leader = await w.leader()
        records = w["a"].records()
        _flip(w["a"], records[20])
        with pytest.raises(CorruptRecord):
            list(leader.history().log.scan())
        await trio.sleep(2)
        assert list(leader.history().log.scan()) == records
        assert w["a"].replica_manager.repairs.records == 1
        assert w.leading()[0][0] is w["a"]


@pytest.mark.long
@pytest.mark.parametrize("name", ["a", "b"])
@pytest.mark.parametrize("place", [3, -20])
async def test_corruption_is_repaired_when_a_replica_opens(
    autojump_clock: MockClock, name: str, place: int
) -> None:
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL) as w:
        await _filled(w)
        host = w[name]
        records = w["c"].records()
        await host.crash()
        if name == "a":
            assert await w.elect() in {"b", "c"}
        _flip(host, records[place])
        _flip(host, records[place + 1], at=2)
        await host.start()
        await _whole(host, records)
        assert host.replica_manager.repairs.records == 2
        await w.settled()
        assert await publish(await w.leader(), "after") == Placement(200)
        await w.settled()
        assert w["a"].records() == w["b"].records() == w["c"].records()
        assert set(w.assignments[FIRST].isr) == {"a", "b", "c"}


@pytest.mark.long
async def test_a_follower_resumes_applying_after_a_repair(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL) as w:
        await _filled(w, 60)
        records = w["a"].records()
        await w["c"].crash()
        w["c"].views.delete_range(b"")
        w.cut_off("c")
        await w["c"].start()
        _flip(w["c"], records[31])
        w.hosts.heal()
        assert await publish(await w.leader(), "one more") == Placement(60)
        end_lsn = await w.settled()
        await trio.sleep(3)
        follower: Any = w["c"].replica_manager._replicas[1, 0]._follower
        assert follower._opened.state.applied_lsn == end_lsn
        assert w["c"].replica_manager.repairs.records == 1
        assert w["c"].records() == w["a"].records()
        assert w.assignments[FIRST].isr == ("a", "b", "c")


@pytest.mark.long
async def test_a_leader_that_needs_a_corrupt_record_steps_down(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL) as w:
        await _filled(w)
        leader = await w.leader()
        records = w["a"].records()
        _flip(w["a"], records[20])
        outcomes: list[Any] = []
        async with trio.open_nursery() as nursery:

            async def late() -> None:
                outcomes.append(await publish(leader, "waits"))

            leader.pause_writes(True)
            nursery.start_soon(late)
            await trio.sleep(0.1)
            with pytest.raises(CorruptRecord) as met:
                w["a"].log().read(records[20].lsn)
            w["a"].replica_manager._replicas[1, 0].leadership.report_corruption(met.value)  # type: ignore[union-attr]
        assert isinstance(outcomes[0], NotLeader)
        await _whole(w["a"], records)
        assert (1, 0, 1) in w["a"].life.lease.refusals  # type: ignore[union-attr]
        assert await w.elect(prefer="a")
        assert await publish(await w.leader(), "after") == Placement(200)


@pytest.mark.long
async def test_a_corrupt_replica_waits_unchanged_for_a_repair_source(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL) as w:
        await _filled(w)
        records = w["a"].records()
        for name in "abc":
            await w[name].crash()
        _flip(w["a"], records[-20])
        segment = max(w["a"].disk.listdir(DIRECTORY))
        before = w["a"].disk.read_file(f"{DIRECTORY}/{segment}")
        await w["a"].start()
        await trio.sleep(10)
        assert w["a"].replica_manager.status(FIRST).role == "damaged"  # type: ignore[union-attr]
        assert w["a"].disk.read_file(f"{DIRECTORY}/{segment}") == before
        await w["b"].start()
        assert set(await w.fence(FIRST, 2)) == {"b"}
        await w["c"].start()
        w.change(FIRST, epoch=2, leader="")
        assert await w.elect() in {"b", "c"}
        await _whole(w["a"], records)
        assert set(await w.fence(FIRST, w.assignments[FIRST].epoch)) == {"a", "b", "c"}


@pytest.mark.long
async def test_an_unrepairable_log_is_quarantined_and_replicated_again(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL) as w:
        await _filled(w)
        host = w["b"]
        records = w["a"].records()
        await host.crash()
        first = _ruin(host)
        await host.start()
        await _whole(host, records)
        await w.settled()
        [aside] = [name for name in host.disk.listdir("/d/partitions") if ASIDE in name]
        assert first in host.disk.listdir(f"/d/partitions/{aside}")
        assert host.replica_manager.repairs.quarantined == 1
        assert set(await w.fence(FIRST, 1)) == {"a", "b", "c"}


@pytest.mark.long
async def test_a_stale_high_watermark_does_not_make_a_replica_a_witness(
    autojump_clock: MockClock,
) -> None:
    """A restarted leader's high watermark starts at its last checkpoint (I1)."""
    async with world(autojump_clock, "a", "b", "c", log_options=TIGHT) as w:
        w.cut_off("b")
        leader = await w.leader()
        for n in range(200):
            assert await publish(leader, f"id-{n}", payload=bytes(100)) == Placement(n)
        for name in "ac":
            await w[name].crash()
        _ruin(w["c"])
        w["c"].disk.capacity = w["c"].disk.used_bytes + 20_000
        for name in "ac":
            await w[name].start()
        assert await w.elect() == "a"
        await trio.sleep(5)
        assert 0 < w["c"].replica_manager.status(FIRST).end_lsn < w["a"].log().end_lsn  # type: ignore[union-attr]
        await w["a"].crash()
        assert await w.elect() == ""
        await w["a"].start()
        assert await w.elect() == "a"


@pytest.mark.long
async def test_a_quarantined_replica_loses_credit_for_its_old_log(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", "c", log_options=TIGHT, min_insync=2) as w:
        await _filled(w)
        await w["c"].crash()
        _ruin(w["c"])
        w["c"].disk.capacity = w["c"].disk.used_bytes + 20_000
        await w["c"].start()
        await trio.sleep(5)
        await w["b"].crash()
        with trio.move_on_after(20):
            await publish(await w.leader(), "more")
        assert w.assignments[FIRST].isr == ("a", "b")
        await w["a"].crash()
        await w["b"].start()
        assert await w.elect() == "b"


@pytest.mark.long
async def test_a_log_with_commits_that_the_leader_lost_is_quarantined(
    autojump_clock: MockClock,
) -> None:
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w)
        host = w["b"]
        records = host.records()
        await w["a"].crash()
        begun = await host.replica_manager._begin(BeginItem(1, 0, 2))
        item = AppendItem(1, 0, 2, begun.session, records[50].lsn, 0, 0, None, True, b"")
        assert (await host.append(item)).status is Status.AGAIN
        assert len(host.records()) == len(records)
        with trio.fail_after(5):
            while (await host.replica_manager._begin(BeginItem(1, 0, 2))).end_lsn != 0:  # noqa: ASYNC110
                await trio.sleep(0.1)
        [aside] = [name for name in host.disk.listdir("/d/partitions") if ASIDE in name]
        assert host.disk.listdir(f"/d/partitions/{aside}")
        assert host.replica_manager.status(FIRST).high_watermark == 0  # type: ignore[union-attr]
        assert await w.fence(FIRST, 2) == {}


async def test_no_cached_events_survive_a_quarantine(two) -> None:
    await two.settled()
    two.cut_off("b")
    assert await publish(await two.leader(), "lost", due_ms=START_MS + 1) == Placement(0)
    assert two.assignments[FIRST].isr == ("a",)
    two.change(FIRST, leader="b", epoch=2, isr=("b",))
    assert await publish(await two.leader(), "new", due_ms=START_MS + 2) == Placement(0)
    two.hosts.heal()
    while two.assignments[FIRST].isr != ("a", "b"):  # noqa: ASYNC110 - no event to wait on
        await trio.sleep(0.1)
    assert two["a"].replica_manager.repairs.quarantined == 1
    assert await two.elect(prefer="a") == "a"
    leader = await two.leader()
    assert leader.events.reader().stored(0).batch.message_id(0) == b"new"
    assert leader.events.reader().fired([(0, 1)]).due_ms.tolist() == [START_MS + 2]


@pytest.mark.long
async def test_a_newer_epoch_cancels_a_pending_quarantine(autojump_clock: MockClock) -> None:
    """The newer leader may have the records."""
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w)
        host = w["b"]
        records = host.records()
        await w["a"].crash()
        begun = await host.replica_manager._begin(BeginItem(1, 0, 2))
        item = AppendItem(1, 0, 2, begun.session, records[50].lsn, 0, 0, None, True, b"")
        await host.append(item)
        host.replica_manager._replicas[1, 0].see(3)
        await trio.sleep(5)
        assert host.records() == records
        assert host.replica_manager.status(FIRST).role == "follower"  # type: ignore[union-attr]
        assert (await host.replica_manager._begin(BeginItem(1, 0, 3))).end_lsn == records[
            -1
        ].next_lsn


async def test_a_replica_opens_once_there_is_disk_space(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL, start=False) as w:
        w["c"].disk.capacity = 10
        for name in "abc":
            await w[name].start()
        assert await publish(await w.leader(), "one") == Placement(0)
        assert w["c"].replica_manager.status(FIRST).role == "opening"  # type: ignore[union-attr]
        w["c"].disk.capacity = 1 << 30
        await trio.sleep(3)
        await w.settled()
        assert w["c"].records() == w["a"].records()


@pytest.mark.parametrize(
    ("epoch_starts", "committed", "lsn", "believed"),
    [
        ([(1, 0), (2, 500)], 0, 300, True),  # the logs agree beyond the record
        ([(1, 0), (3, 500)], 0, 550, False),  # they diverge before the record
        ([(1, 0), (3, 500)], 900, 500, True),  # they diverge at a committed record
        ([(1, 0), (3, 500)], 590, 500, False),  # they diverge at an uncommitted record
        ([(3, 0)], 900, 300, False),  # they have nothing in common
    ],
)
def test_a_repair_source_must_share_the_records_history(
    epoch_starts: list[tuple[int, int]], committed: int, lsn: int, believed: bool
) -> None:
    mine = Extent(0, 700, [(1, 0), (2, 500)])
    response = RecordResponse(0, 900, epoch_starts, committed, True, bytes(100))
    assert is_valid_source(response, mine, lsn, lsn + 100) is believed


@pytest.mark.long
@pytest.mark.parametrize("at", [0, 40, 65], ids=["checksum", "field", "body"])
async def test_an_epochs_only_record_is_repaired_from_a_restarted_replica(autojump_clock, at):
    """The logs have no readable epoch in common, and the source knows of no commit."""
    async with world(autojump_clock, "a", "b", log_options=SMALL, min_insync=1) as w:
        await w.leader()
        await w.settled()
        await w["a"].crash()
        assert await w.elect() == "b"
        for n in range(3):
            assert await publish(await w.leader(within_s=60), f"id-{n}") == Placement(n)
        records = w["b"].records()
        await w["b"].crash()
        _flip(w["b"], records[0], at)
        for name in "ab":
            w[name].views.delete_range(b"")
            await w[name].start()
        await _whole(w["b"], records)
        assert w["b"].replica_manager.repairs.records == 1


OLDEST: Final = f"{DIRECTORY}/{0:020d}.log"


def _read_in_vain(host: Host, lsn: int) -> None:
    """Meet a corrupt record as a reader does, which makes the node repair it."""
    [replica] = host.replica_manager.replicas()
    with pytest.raises(CorruptRecord):
        replica.log.read(lsn)


@pytest.mark.parametrize("name", ["a", "b"], ids=["leader", "follower"])
async def test_a_bad_sector_at_the_end_of_an_open_log_is_repaired(autojump_clock, name):
    """The log must be closed before that block can be written."""
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w, 5)
        host = w[name]
        records = host.records()
        host.empty_journal()
        host.disk.break_sector(OLDEST, 0)
        _read_in_vain(host, records[3].lsn)
        await until(lambda: not host.disk.has_media_errors(OLDEST))
        await _whole(host, records)
        assert host.replica_manager.repairs.quarantined == 0
        assert await w.elect(prefer=name) == name
        assert await publish(await w.leader(), "after") == Placement(5)


@pytest.mark.parametrize("fault", ["bad response", "bad record"])
async def test_a_repair_passes_over_a_peer_that_sends_rubbish(autojump_clock, fault):
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL) as w:
        await _filled(w, 5)
        records = w["a"].records()
        end_lsn = records[-1].next_lsn
        zeros = encode(RecordResponse(0, end_lsn, [(1, 0)], end_lsn, True, bytes(100)))
        body = zeros if fault == "bad record" else b"rubbish"
        w["b"].life.calls.serve_without_task("record", lambda _peer, _body, respond: respond(body))
        _flip(w["a"], records[3])
        _read_in_vain(w["a"], records[3].lsn)
        await _whole(w["a"], records)
        assert w["a"].replica_manager.repairs.records == 1


@pytest.mark.parametrize("hot_bytes", [0, 1 << 20], ids=["in a thread", "on the loop"])
async def test_a_leader_repairs_a_corrupt_record_instead_of_sending_it(
    autojump_clock, monkeypatch, caplog, hot_bytes
):
    monkeypatch.setattr(follower_progress, "_HOT_BYTES", hot_bytes)
    async with world(autojump_clock, "a", "b", "c", log_options=SMALL) as w:
        await w.settled()
        await w["c"].crash()
        await _filled(w, 5)
        records = w["a"].records()
        _flip(w["a"], records[3])
        await w["c"].start()
        await w.settled()
        assert "partition t/0: cannot send a corrupt record to peer c" in caplog.text
        assert w["c"].records() == records


async def test_a_log_whose_directory_vanishes_before_its_repair_is_copied_again(autojump_clock):
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w, 5)
        host = w["b"]
        records = host.records()
        await host.stop()
        _ruin(host)
        w.cut_off("b")
        await host.start()
        remove(host.disk, DIRECTORY)
        await trio.sleep(3)
        w.hosts.heal()
        await publish(await w.leader(), "after")
        await w.settled()
        assert host.records()[: len(records)] == records


async def test_a_quarantine_waits_for_disk_space(autojump_clock):
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w, 5)
        host = w["b"]
        records = host.records()
        await host.stop()
        _ruin(host)
        with no_space_for(host, "open", "fences.tmp"):
            await host.start()
            await trio.sleep(3)
            assert host.replica_manager.repairs.quarantined == 0
        await until(lambda: host.replica_manager.repairs.quarantined)
        await _whole(host, records)


async def test_a_newer_epoch_reopens_a_log_whose_quarantine_found_no_space(autojump_clock):
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w, 5)
        host = w["b"]
        records = host.records()
        await w["a"].crash()
        begun = await host.replica_manager._begin(BeginItem(1, 0, 2))
        item = AppendItem(1, 0, 2, begun.session, records[3].lsn, 0, 0, None, True, b"")
        with no_space_for(host, "open", DIRECTORY):
            await host.append(item)
            await trio.sleep(2.5)  # Between two attempts.
            assert host.replica_manager.status(FIRST).role == "damaged"
        assert await w.fence(FIRST, 3) == {}
        await until(lambda: host.replica_manager.status(FIRST).role == "follower")
        assert host.records() == records


async def test_a_shortened_log_is_no_witness_while_the_loss_cannot_be_noted(autojump_clock):
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w, 5)
        host = w["b"]
        records = host.records()
        host.empty_journal()
        await host.stop()
        await w["a"].crash()
        host.empty_journal()
        host.views.delete_range(b"")
        remove(host.disk, OLDEST.replace(".log", ".idx"))
        host.disk.resize(OLDEST, 64 + records[3].lsn)
        with no_space_for(host, "open", "fences.tmp"):
            await host.start()
            await trio.sleep(3)
            assert host.replica_manager.status(FIRST).role == "opening"
        await until(lambda: host.replica_manager.status(FIRST).role == "follower")
        assert await w.fence(FIRST, 2) == {}


async def test_a_leader_steps_down_if_a_slow_read_for_its_dedup_window_fails(autojump_clock):
    commit = CommitOptions(dedup_window_ms=2000, checkpoint_interval_ms=3_600_000)
    async with world(autojump_clock, "a", "b", log_options=SMALL, commit=commit) as w:
        await _filled(w, 3)
        await trio.sleep(1.5)
        leader = await w.leader()
        await publish(leader, "inside the window")
        await trio.sleep(1)
        records = w["a"].records()
        _flip(w["a"], records[3])
        outcomes: list[Any] = []
        life = w["a"].life
        life.env.disk_watch._read_on_loop = life.threads.read_on_loop
        with life.threads.held("read_on_loop"):
            leader.publish(batch("late"), outcomes.append)
            await trio.sleep(0.01)
        assert isinstance((await until(lambda: outcomes))[0], NotLeader)
        await _whole(w["a"], records)


def _meet_corruption(*_: object) -> None:
    raise CorruptRecord(0, "injected")


async def test_a_leader_that_cannot_apply_a_commit_leaves_it_to_its_successor(two, monkeypatch):
    leader = await two.leader()
    with monkeypatch.context() as patch:
        patch.setattr(Committer, "_apply", _meet_corruption)
        assert isinstance(await publish(leader, "one"), NotLeader)
    assert await two.elect(prefer="b") == "b"
    assert await (await two.leader()).offsets_of([b"one"]) == [0]


async def test_no_checkpoint_follows_one_that_met_corruption(two, monkeypatch):
    leader = await two.leader()
    with monkeypatch.context() as patch:
        patch.setattr(PartitionState, "prepare_checkpoint", _meet_corruption)
        with pytest.raises(CorruptRecord):
            await leader._committer.save_views()
    with pytest.raises(CorruptRecord):
        await leader._committer.save_views()


async def test_a_repair_that_begins_inside_a_bad_block_replaces_all_of_it(autojump_clock):
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w, 35)
        host = w["a"]
        records = host.records()
        host.empty_journal()
        host.disk.break_sector(OLDEST, 4096)
        [replica] = host.replica_manager.replicas()
        assert await replica.repair_record(
            replica.opened, next(r.lsn for r in records if r.lsn > 6000)
        )
        assert host.records() == records


async def test_a_read_error_during_the_repair_of_a_closed_log_only_delays_it(
    autojump_clock, monkeypatch
):
    async with world(autojump_clock, "a", "b", log_options=SMALL) as w:
        await _filled(w, 5)
        host = w["b"]
        records = host.records()
        await host.stop()
        _flip(host, records[-2])
        w.cut_off("b")
        with monkeypatch.context() as patch:
            patch.setattr(repair, "extent_around", _meet_corruption)
            await host.start()
            await trio.sleep(3)
        await w["a"].stop()
        w.hosts.heal()
        await w["a"].start()
        await _whole(host, records)
        assert host.replica_manager.repairs.records == 1
