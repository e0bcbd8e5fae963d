"""A group's durable progress in a partition."""

from __future__ import annotations

import pytest

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import GroupSnapshot, RetryRow
from chronosdb.node.partition.views.state import GroupState
from tests.node.partition.test_dedup_expiry import Life


def test_a_checkpoint_keeps_nobody_waiting_for_a_groups_retries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The thread that writes them encodes them, as they were when it began."""
    life = Life()
    life.write(records.group("g", 0, 0, 1))
    life.write(records.retry("g", [RetryRow(7, 2, 1000, 1)], 0, 1))
    encoded: list[str] = []
    stands = GroupState.snapshot

    def noted(group: GroupState, name: str) -> GroupSnapshot:
        encoded.append(name)
        return stands(group, name)

    monkeypatch.setattr(GroupState, "snapshot", noted)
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
