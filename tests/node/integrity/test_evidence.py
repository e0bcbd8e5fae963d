"""The parts that decide whether a replica or a voter can be trusted."""

import shutil

import pytest

from chronosdb.node.controller.election_rules import ReplicaPosition, winner
from chronosdb.node.integrity.watermarks import LogWatermarks, Mark, Watermarks
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.views.epochs import Extent, before_fork, common_prefix_end
from chronosdb.node.replication.messages import Trust
from chronosdb.raft.consensus.restricted_vote import RestrictedVote
from chronosdb.wal import Log, LogOptions, OsDisk

pytestmark = pytest.mark.usefixtures("segment_kind")

LOG_ID = bytes(16)


def watermarks(disk):
    return LogWatermarks(Watermarks(disk, "/watermarks"), LOG_ID, lambda: 0)


def commit_one(disk):
    log = Log.open(disk, "/log", LogOptions(), log_id=LOG_ID)
    watermarks(disk).track(log, 0)
    disk.calls.clear()
    log.append([records.epoch_start("a", 0, 2)])
    log.sync()
    return log.end_lsn


def test_a_commit_is_recorded_without_a_second_fsync(disk):
    end = commit_one(disk)
    assert [call for call in disk.calls if "sync" in call] == ["fdatasync"]
    assert watermarks(disk).is_ahead_of(2, end - 1)
    assert watermarks(disk).is_ahead_of(1, end + 1)
    assert not watermarks(disk).is_ahead_of(2, end)


def test_a_lowered_watermark_survives_a_power_cut(disk):
    commit_one(disk)
    Watermarks(disk, "/watermarks").sync()
    watermarks(disk).lower(10)
    disk.crash()
    assert not watermarks(disk).is_ahead_of(1, 10)


def test_a_corrupt_cell_claims_nothing_and_spares_the_others(disk):
    commit_one(disk)
    Watermarks(disk, "/watermarks").sync()
    disk.damage("/watermarks", 25, b"\x01")
    file = Watermarks(disk, "/watermarks")
    assert file.cell(LOG_ID, Mark.SYNCED_LSN).value == 0
    assert file.cell(LOG_ID, Mark.SYNCED_EPOCH).value == 2


def test_a_file_keeps_its_identity_when_its_directory_moves_but_not_when_copied(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a/f").touch()
    before = OsDisk().file_identity(f"{tmp_path}/a/f")
    shutil.copytree(tmp_path / "a", tmp_path / "copied")
    (tmp_path / "a").rename(tmp_path / "moved")
    assert OsDisk().file_identity(f"{tmp_path}/moved/f") == before
    assert OsDisk().file_identity(f"{tmp_path}/copied/f") != before


@pytest.mark.parametrize(
    ("trusts", "elected"),
    [
        ([Trust.WITNESS, Trust.UNVERIFIED], None),
        ([Trust.WITNESS, Trust.WITNESS, Trust.UNVERIFIED], "b"),
        ([Trust.INCOMPLETE, Trust.UNVERIFIED, Trust.UNVERIFIED], "c"),
        ([Trust.WITNESS, Trust.INCOMPLETE, Trust.INCOMPLETE], None),
    ],
)
def test_unverified_replicas_count_only_when_the_whole_isr_responds(trusts, elected):
    positions = {"abc"[n]: ReplicaPosition(1, n, trust) for n, trust in enumerate(trusts)}
    assert winner("abc", positions, "abc") == elected


@pytest.mark.parametrize(
    ("start", "fingerprints", "shared"),
    [(100, {2: 7}, 300), (100, {}, 300), (100, {2: 8}, 100), (150, {}, 100)],
)
def test_two_uses_of_an_epoch_differ_by_start_or_fingerprint(start, fingerprints, shared):
    leader = Extent(0, 300, [(1, 0), (2, 100)], {2: 7})
    follower = Extent(0, 400, [(1, 0), (2, start)], fingerprints)
    assert common_prefix_end(leader, before_fork(leader, follower)) == shared


def test_a_restricted_voter_follows_no_leader_that_it_may_have_deposed():
    vote = RestrictedVote()
    vote.record_response("a", {"type": "append_entries", "term": 3})
    assert not vote.may_follow(3, "ab")
    vote.record_response("b", {"type": "pre_vote_answer", "term": 4})
    assert not vote.may_follow(3, "ab")
    assert vote.may_follow(4, "ab")
