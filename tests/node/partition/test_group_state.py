"""A group's durable progress in a partition."""

from __future__ import annotations

import pytest

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import GroupSnapshot, RetryRow
from chronosdb.node.partition.views.state import GroupState
from tests.node.partition.test_dedup_expiry import Life


def test_retries_are_copied_at_the_snapshot_and_encoded_in_the_checkpoint_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    life = Life()
    life.write(records.group("g", 0, 0, 1))
    life.write(records.retry("g", [RetryRow(7, 2, 1000, 1)], 0, 1))
    encoded: list[str] = []
    snapshot = GroupState.snapshot

    def spy(group: GroupState, name: str) -> GroupSnapshot:
        encoded.append(name)
        return snapshot(group, name)

    monkeypatch.setattr(GroupState, "snapshot", spy)
    checkpoint = life.state.begin_checkpoint()
    assert encoded == []
    group = life.state.groups["g"]
    group.settle(3, 8)
    checkpoint.write()
    life.state.end_checkpoint(checkpoint)
    life.begin(life.store)
    saved = life.state.groups["g"]
    assert (list(saved.cursor.above()), list(saved.retries)) == ([], [7])
    assert (list(group.cursor.above()), list(group.retries)) == ([(3, 8)], [])
