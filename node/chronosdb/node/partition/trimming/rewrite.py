"""Proposals that copy still-needed events and consumer group state out of old segments.

These requests are never batched with other writes. Each copy therefore reflects all earlier records
in the log.
"""

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from chronosdb.node.partition.stored import producer_records, records, relay_records
from chronosdb.node.partition.stored.carry import Bools, Load
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.erased import rows_among
from chronosdb.node.partition.stored.keep import Keep
from chronosdb.node.partition.stored.log_time import clock_record
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.proposals import Outcome, WriteProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.sched import PendingSet
from chronosdb.wal import Draft, Point
from chronosdb.wire.errors import ChronosError, Conflict

_OVERHEAD = 128


class CarryProposal:
    """A proposal that copies events from expired segments to the end of the log.

    Each copy records the event's current due time and its state.
    """

    #: This may be refused under load. Nothing is deleted then, and the next pass tries again.
    sheddable = True
    exclusive = True
    acks = Acks.QUORUM

    def __init__(self, load: Load, outcome: Outcome) -> None:
        self._load = load
        self._outcome = outcome
        self.nbytes = load.nbytes + _OVERHEAD

    def decide(self, staging: Staging) -> Draft | None:
        load = self._load
        timers = staging.state.timers
        pending = _among(timers.pending, load.offsets)
        cancelled = _among(timers.cancelled, load.offsets)
        if erased := rows_among(staging.state.erasures.offsets, load.offsets):
            load.blank(erased)
        due_ms = load.due_ms.copy()
        if timers.rescheduled:
            for i in np.flatnonzero(pending).tolist():
                due_ms[i] = timers.rescheduled.get(int(load.offsets[i]), int(due_ms[i]))
        ended = load.offsets[~pending].tolist()
        if moved := timers.dues_of(ended):
            stored = zip(ended, due_ms[~pending].tolist(), strict=True)
            due_ms[~pending] = [moved.get(offset, at_ms) for offset, at_ms in stored]
        return load.draft(due_ms, pending, staging.now_ms, staging.epoch, cancelled)

    def committed(self) -> None:
        self._outcome(None)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)


class GroupsProposal:
    """A proposal that snapshots all consumer groups before old segments are deleted.

    It also prevents any group from being created or reset to start within those segments.
    """

    sheddable = True
    exclusive = True
    acks = Acks.QUORUM
    nbytes = _OVERHEAD

    def __init__(
        self,
        cut: Point,
        settled: Callable[[], int],
        window_ms: int,
        nbytes_max: int,
        outcome: Outcome,
    ) -> None:
        self._settled = settled
        self._cut = cut
        self._window_ms = window_ms
        self._nbytes_max = nbytes_max
        self._outcome = outcome

    def decide(self, staging: Staging) -> Draft | None:
        """Build the GROUPS record, a snapshot of all consumer groups.

        Raises:
            Conflict: the segments to delete are still needed, or the snapshot is too large.
        """
        state = staging.state
        # Use the new record's timestamp: no later record can be older.
        window = state.window_at(max(staging.now_ms, state.applied_clock_ms), self._window_ms)
        if window.lsn < self._cut.lsn or self._settled() < self._cut.position:
            raise Conflict("a consumer group or the dedup window still needs the segments")
        snapshots = [group.snapshot(name) for name, group in state.groups.items()]
        draft = records.groups(snapshots, staging.now_ms, staging.epoch)
        if draft.nbytes > self._nbytes_max:
            raise Conflict(
                f"the snapshot of the consumer groups ({draft.nbytes} bytes) does not fit into a"
                " record: a group has too many gaps between its acked positions"
            )
        state.trimmed_position = max(state.trimmed_position, self._cut.position)
        return draft

    def committed(self) -> None:
        self._outcome(None)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)


def rewrite_received(
    serials: Mapping[bytes, relay_records.Serial], outcome: Outcome
) -> WriteProposal:
    """Build a proposal that restates how far other partitions' effects have been applied."""

    def draft(staging: Staging) -> Draft:
        return relay_records.received(serials, staging.now_ms, staging.epoch)

    return WriteProposal(draft, outcome, _OVERHEAD * len(serials), sheddable=True, exclusive=True)


def rewrite_producers(keys: Sequence[bytes], outcome: Outcome) -> WriteProposal:
    """Build a proposal that restates some transactional Kafka producers."""

    def draft(staging: Staging) -> Draft:
        states = {key: staging.state.producers.states.get(key) for key in keys}
        return producer_records.producers(states, staging.now_ms, staging.epoch)

    return WriteProposal(draft, outcome, _OVERHEAD * len(keys), sheddable=True, exclusive=True)


def rewrite_corrections(outcome: Outcome) -> WriteProposal:
    """Build a proposal that restates how log time differs from the clock."""

    def draft(staging: Staging) -> Draft:
        return clock_record(staging.state.times.corrections, staging.now_ms, staging.epoch)

    return WriteProposal(draft, outcome, _OVERHEAD, sheddable=True, exclusive=True)


def keep(body: Keep, outcome: Outcome) -> WriteProposal:
    """Build a proposal that restates the positions of some events that compaction keeps."""

    def draft(staging: Staging) -> Draft:
        return body.draft(staging.now_ms, staging.epoch)

    nbytes = _OVERHEAD + len(body.columns)
    return WriteProposal(draft, outcome, nbytes, sheddable=True, exclusive=True)


def log_start(position: int, check: Callable[[], None], outcome: Outcome) -> WriteProposal:
    """Build a proposal that deletes the fired events before `position`, unless `check` raises."""

    def draft(staging: Staging) -> Draft:
        check()
        return records.log_start(position, staging.now_ms, staging.epoch)

    return WriteProposal(draft, outcome, _OVERHEAD, exclusive=True)


def seal(outcome: Outcome) -> WriteProposal:
    """Build a proposal that begins a new segment, on every replica."""

    def draft(staging: Staging) -> Draft:
        return records.seal(staging.now_ms, staging.epoch)

    return WriteProposal(draft, outcome, _OVERHEAD, sheddable=True, exclusive=True)


def _among(members: PendingSet, offsets: Int64s) -> Bools:
    mask = members.filter(offsets)
    return np.ones(len(offsets), np.bool_) if mask is None else mask
