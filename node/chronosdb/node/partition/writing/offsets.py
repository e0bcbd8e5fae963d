"""The write request that stores a Kafka group's committed offset."""

from __future__ import annotations

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.writing.proposals import Outcome, WriteProposal, end_group
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft


def commit_offset(group: str, position: int, metadata: str, outcome: Outcome) -> WriteProposal:
    """Build a write request that moves a cursor in either direction, or deletes it if negative."""
    if position < 0:
        return end_group(group, outcome)

    def draft(staging: Staging) -> Draft | None:
        start = max(position, staging.state.first_position)
        old = None if group in staging.groups else staging.state.groups.get(group)
        if old is not None and (old.cursor.low, old.metadata) == (start, metadata):
            return None  # Idle consumers repeat their commit every few seconds.
        staging.groups[group] = True
        return records.group(group, start, staging.now_ms, staging.epoch, metadata)

    return WriteProposal(draft, outcome, 128 + len(group) + len(metadata.encode()))
