"""The commands of a split."""

from dataclasses import replace

import pytest

from chronosdb.raft import (
    NO_LEADER,
    AdvanceSplit,
    BeginSplit,
    CommitSplit,
    PutClusterSettings,
    PutGroup,
    Status,
    limits,
)
from tests.raft.machine import copied
from tests.raft.partition_machine import Cluster


class Sealing(Cluster):
    """The topic is about to be split into four partitions."""

    def __init__(self):
        super().__init__()
        self.do(PutClusterSettings({"feature_level": 5}))
        self.do(BeginSplit("t", self.topic.id, 4, 1000))
        self.do(AdvanceSplit("t", self.topic.split.version, "sealing"))
        ends = (90, 91), (20, 21), (10, 11)
        versions = self.topic.split.version, self.topic.versions
        self.commit = CommitSplit("t", *versions, *ends, ready=("n1", "n2"), elects=True)

    @property
    def topic(self):
        return self.state.view.topics["t"]


def test_only_complete_copies_are_in_sync_after_the_commit():
    c = Sealing()
    assert c.do(c.commit).status is Status.OK
    assert c.topic.leaders == (NO_LEADER,) * 4
    assert [sorted(isr) for isr in c.topic.isrs] == [["n1", "n2", "n3"]] * 2 + [["n1", "n2"]] * 2


def test_a_change_of_leader_voids_the_commit():
    c = Sealing()
    c.alter(leader=c.current().replicas[1])
    assert c.do(c.commit).status is Status.CONFLICT
    assert c.topic.partitions == 2


@pytest.mark.parametrize("phase", ["copying", "failed"])
def test_an_attempt_that_has_ended_cannot_be_committed(phase):
    c = Sealing()
    c.do(AdvanceSplit("t", c.commit.version, phase))
    assert c.do(c.commit).status is Status.CONFLICT
    assert c.do(replace(c.commit, version=c.topic.split.version)).status is not Status.OK


def test_a_kafka_group_that_came_meanwhile_ends_the_split():
    c = Sealing()
    c.do(PutGroup("t", "g", "kafka", {}))
    c.do(c.commit)
    assert c.topic.partitions == 2
    assert "delete the Kafka group 'g'" in c.topic.split.reason


def test_a_snapshot_keeps_past_and_running_splits():
    c = Sealing()
    c.do(c.commit)
    c.do(BeginSplit("t", c.topic.id, 8, 1000))
    assert copied(c.state).view.topics["t"] == c.topic


@pytest.mark.parametrize(("level", "is_recorded"), [(5, False), (6, True)])
def test_the_time_of_a_split_is_kept_from_level_6(level, is_recorded):
    c = Sealing()
    c.do(PutClusterSettings({"feature_level": level}))
    c.do(c.commit)
    assert c.topic.split_ms == c.state.clock_ms * is_recorded
    assert c.topic.was_just_split(c.state.clock_ms) is is_recorded
    assert copied(c.state).view.topics["t"] == c.topic


@pytest.mark.parametrize(
    ("change", "status", "detail"),
    [
        ({"id": 99}, Status.NOT_FOUND, "was deleted"),
        ({"partitions": 8}, Status.CONFLICT, "is being split into 4 partitions"),
        ({}, Status.OK, ""),
    ],
)
def test_a_second_request_leaves_a_running_split_as_it_is(change, status, detail):
    c = Sealing()
    before = c.topic
    result = c.do(replace(BeginSplit("t", c.topic.id, 4, 1000), **change))
    assert result.status is status
    assert detail in result.detail
    assert c.topic == before


@pytest.mark.parametrize(
    ("limit", "status", "detail"),
    [
        ("PARTITIONS_PER_TOPIC_MAX", Status.INVALID, "twice that would exceed the limit of 7"),
        ("PARTITIONS_MAX", Status.CONFLICT, "at most 7 partitions"),
    ],
)
def test_a_split_beyond_a_limit_does_not_begin(monkeypatch, limit, status, detail):
    c = Sealing()
    c.do(c.commit)
    monkeypatch.setattr(limits, limit, 7)
    result = c.do(BeginSplit("t", c.topic.id, 8, 1000))
    assert result.status is status
    assert detail in result.detail
    assert c.topic.running_split is None


def test_a_split_enters_no_unknown_phase():
    c = Sealing()
    assert c.do(AdvanceSplit("t", c.commit.version, "dancing")).status is Status.INVALID
    assert c.topic.is_sealing


def test_a_split_without_a_complete_copy_is_not_committed():
    c = Sealing()
    assert c.do(replace(c.commit, ready=())).status is Status.INVALID
    assert c.topic.partitions == 2
