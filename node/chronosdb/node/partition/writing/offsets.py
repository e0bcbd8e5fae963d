"""The proposal that stores a Kafka group's committed offset."""

from functools import partial

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.writing.proposals import Outcome, WriteProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft


def commit_offset(group: str, position: int, metadata: str, outcome: Outcome) -> WriteProposal:
    """Build a proposal that moves a cursor in either direction, or deletes it if negative."""
    draft = partial(stage_offset, offset=records.Group(group, position, metadata))
    return WriteProposal(draft, outcome, 128 + len(group) + len(metadata.encode()))


def stage_offset(staging: Staging, offset: records.Group) -> Draft | None:
    """Stage a group's offset, and return its record unless nothing changes."""
    group = offset.group
    metadata = offset.metadata
    if offset.start < 0:
        if not staging.has_group(group):
            return None
        staging.groups[group] = False
        return records.group(group, records.ENDED, staging.now_ms, staging.epoch)
    start = max(offset.start, staging.state.first_position)
    old = None if group in staging.groups else staging.state.groups.get(group)
    if old is not None and (old.cursor.low, old.metadata) == (start, metadata):
        return None  # Idle consumers repeat their commit every few seconds.
    staging.groups[group] = True
    return records.group(group, start, staging.now_ms, staging.epoch, metadata)
