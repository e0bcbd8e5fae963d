"""A group's durable progress in a partition."""

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import GroupSnapshot, RetryRow
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.sched import Retry
from tests.node.partition.support import BarePartition


def test_a_checkpoint_keeps_a_retry_with_its_attempt_due_time_and_failures():
    partition = BarePartition()
    partition.write(records.group("g", 0, 0, 1))
    partition.write(records.retry("g", [RetryRow(7, 4, 1000, 3)], 0, 1))
    checkpoint = partition.state.begin_checkpoint()
    checkpoint.write()
    partition.state.end_checkpoint(checkpoint)
    partition.recover(partition.store)
    assert dict(partition.state.groups["g"].retries) == {7: Retry(4, 1000, 3)}


def test_retries_are_copied_at_the_snapshot_and_encoded_in_the_checkpoint_thread(monkeypatch):
    partition = BarePartition()
    partition.write(records.group("g", 0, 0, 1))
    partition.write(records.retry("g", [RetryRow(7, 2, 1000, 1)], 0, 1))
    encoded: list[str] = []
    snapshot = GroupState.snapshot

    def spy(group: GroupState, name: str) -> GroupSnapshot:
        encoded.append(name)
        return snapshot(group, name)

    monkeypatch.setattr(GroupState, "snapshot", spy)
    checkpoint = partition.state.begin_checkpoint()
    assert encoded == []
    group = partition.state.groups["g"]
    group.settle(3, 8)
    checkpoint.write()
    partition.state.end_checkpoint(checkpoint)
    partition.recover(partition.store)
    saved = partition.state.groups["g"]
    assert list(saved.cursor.above()) == []
    assert list(saved.retries) == [7]
    assert list(group.cursor.above()) == [(3, 8)]
    assert list(group.retries) == []
