"""The durable progress of a partition's consumer groups."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import GroupSnapshot, Run
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views.hidden import HiddenEvents
from chronosdb.node.partition.views.loans import Loans
from chronosdb.node.partition.views.roster import Roster
from chronosdb.sched import ALL_VISIBLE, Cursor, PendingSet, RetryRows, RetryTable, RunSet, Visible
from chronosdb.sched.runs import NO_RUNS
from chronosdb.wal import KeyValue

_decode: Final = msgspec.msgpack.Decoder(GroupSnapshot).decode


@dataclass(slots=True)
class GroupState:
    """A consumer group's durable progress in one partition.

    Resetting the group creates a new instance instead of changing this one.
    """

    #: Settled positions. Invariant (I7): goes back only by a GROUP or a RERUN record.
    cursor: Cursor
    #: Failed deliveries to try again. Invariant: none of them is settled.
    retries: RetryTable = field(default_factory=RetryTable)
    #: Log time of the creation or last reset, which identifies the group's incarnation.
    since_ms: int = 0
    #: The text that a Kafka client committed with its offset.
    metadata: str = ""
    #: None until the group's first ROSTER record.
    roster: Roster | None = None
    #: None unless a split has met running events.
    loans: Loans | None = None
    #: The unsettled and borrowed events that must not start again; see `delivering/stops.py`.
    stopping: RunSet = NO_RUNS
    #: The unsettled jobs that somebody has run again, each with the first retry that it got then.
    reruns: RetryTable | None = None

    @property
    def lent(self) -> RunSet:
        """This partition's events that were running at a split, and are not known to have ended."""
        return NO_RUNS if self.loans is None else self.loans.lent

    def change_loans(self, change: records.LoanChange) -> None:
        """Apply a LOANS record."""
        if change.parent is not None:
            self.loans = Loans.of(change)
            for run in list(self.loans.lent):  # Acks may have overtaken the record.
                for settled in RunSet(self.cursor.unsettled(*run)).gaps(*run):
                    self.loans.lent.remove(*settled)
        elif self.loans is not None:
            for end in change.ends:
                self.loans.end(end)
        self._keep_stopping(self.stopping)

    def request_stop(self, runs: Iterable[Run]) -> None:
        """Apply a request to stop running events. It comes too late for those that have ended."""
        self._keep_stopping([*self.stopping, *runs])

    def _keep_stopping(self, runs: Iterable[Run]) -> None:
        """Set `stopping` to those of `runs` that have not ended."""
        borrowed = NO_RUNS if self.loans is None else self.loans.borrowed
        parts = (
            one for run in runs for one in (*self.cursor.unsettled(*run), *borrowed.overlaps(*run))
        )
        self.stopping = RunSet(parts) or NO_RUNS

    def change_roster(self, change: records.RosterChange) -> None:
        """Apply a ROSTER record."""
        self.roster = self.roster or Roster()
        self.roster.apply(change)

    def settle(self, start: int, stop: int) -> None:
        """Mark the events in [start, stop), in delivery order, as done, and drop their retries."""
        self.cursor.settle(start, stop)
        if self.retries.nbytes:
            self.retries.drop(start, stop)
        if self.reruns is not None:
            self.reruns.drop(start, stop)
            self.reruns = self.reruns or None
        if self.loans is not None:
            self.loans.lent.remove(start, stop)
        if self.stopping.count:
            for run in self.stopping.remove(start, stop):
                for part in self.loans.borrowed.overlaps(*run) if self.loans else ():
                    self.stopping.add(*part)

    def retry(self, rows: RetryRows) -> None:
        """Record retries for failed deliveries, except those already acked (guarantee I8)."""
        is_open = [not self.cursor.is_settled(position) for position in rows["position"].tolist()]
        self.retries.update(rows.compress(is_open))
        for position in rows["position"].tolist() if self.lent else ():
            self.lent.remove(position, position + 1)

    def rerun(self, rows: RetryRows) -> None:
        """Make settled jobs unsettled again, each with a retry."""
        for position in rows["position"].tolist():
            self.cursor.reopen(position)
        self.retries.update(rows)
        self.reruns = self.reruns or RetryTable()
        self.reruns.update(rows)

    def is_rerun(self, position: int) -> bool:
        """Tell whether somebody has run a job again, and it has not ended since."""
        return self.reruns is not None and position in self.reruns

    def step_over(self, visible: Visible) -> None:
        """Give up the positions that are not `visible`, and their retries."""
        self.cursor.step_over(visible)
        self._keep_stopping(self.stopping)
        for table in filter(None, (self.retries, self.reruns)):
            rows = table.rows()
            if not (is_visible := visible.mask(rows["position"].copy())).all():
                table.drop(0, int(rows["position"][-1]) + 1)
                table.update(rows.compress(is_visible))

    def copy(self) -> GroupState:
        return replace(
            self,
            cursor=self.cursor.copy(),
            retries=RetryTable(self.retries),
            roster=self.roster and self.roster.copy(),
            loans=self.loans and self.loans.copy(),
            stopping=self.stopping.copy() if self.stopping else NO_RUNS,
            reruns=RetryTable(self.reruns) if self.reruns else None,
        )

    def snapshot(self, name: str) -> GroupSnapshot:
        """Encode the group's state for a GROUPS record or a checkpoint."""
        rows = self.retries.rows()
        return GroupSnapshot(
            records.retries(name, rows),
            self.cursor.to_bytes(),
            self.since_ms,
            self.metadata,
            roster=self.roster.snapshot(name) if self.roster else None,
            loans=self.loans.snapshot(name) if self.loans else None,
            stopping=records.pack_runs(self.stopping) or None,
            reruns=records.retries(name, self.reruns.rows()) if self.reruns else None,
        )

    @classmethod
    def of(cls, written: GroupSnapshot, visible: Visible = ALL_VISIBLE) -> GroupState:
        """Restore a group from a snapshot. Raises CorruptStateError."""
        retries = RetryTable()
        retries.update(written.retries.packed)
        state = cls(Cursor.from_bytes(written.cursor), retries, written.since_ms, written.metadata)
        if written.roster is not None:
            state.change_roster(written.roster)
        if written.reruns is not None:
            state.reruns = RetryTable()
            state.reruns.update(written.reruns.packed)
        if visible.end:
            state.step_over(visible)
        if written.loans is not None:
            state.change_loans(written.loans)
        if written.stopping is not None:
            state.request_stop(records.unpack_runs(written.stopping))
        return state


class Groups(dict[str, GroupState], View):
    """The groups by name. Each has one row in the store."""

    def __init__(self, store: KeyValue, hidden: HiddenEvents) -> None:
        super().__init__()
        self._store = store
        self._hidden = hidden
        #: Groups deleted since the last checkpoint began; the store may still have their rows.
        self._ended: set[str] = set()
        #: The latest `since_ms` of a deleted group, as far as this process has seen.
        self.retired_ms = 0

    def retire(self, since_ms: int) -> None:
        """Note the incarnation of a deleted group, whose deliveries may still be acked."""
        self.retired_ms = max(self.retired_ms, since_ms)

    def used_ms(self, name: str) -> int:
        """Return a time that the next incarnation of a group must exceed."""
        return self[name].since_ms if name in self else self.retired_ms

    def apply(self, body: records.Group, ts_ms: int) -> None:
        """Create, reset or delete a group."""
        if body.start == records.ENDED:
            self._ended.add(body.group)
            self.retire(self.used_ms(body.group))
            self.pop(body.group, None)
        else:
            self[body.group] = GroupState(
                Cursor(body.start, self._hidden.visible), since_ms=ts_ms, metadata=body.metadata
            )

    def settle(self, body: records.Settle) -> None:
        """Apply a SETTLE record, unless its group is unknown."""
        if (group := self.get(body.group)) is None:
            return
        if body.reason == records.STOP_REQUEST:
            group.request_stop(body.pairs)
        else:
            for start, stop in body.pairs:
                group.settle(start, stop)

    def retry(self, retries: records.Retries) -> None:
        """Apply a RETRY record, unless its group is unknown."""
        if (group := self.get(retries.group)) is not None:
            group.retry(retries.packed)

    def rerun(self, reruns: records.Retries) -> None:
        """Apply a RERUN record, unless its group is unknown."""
        if (group := self.get(reruns.group)) is not None:
            group.rerun(reruns.packed)

    def change_roster(self, change: records.RosterChange) -> None:
        """Apply a ROSTER record, unless its group is unknown."""
        if (group := self.get(change.group)) is not None:
            group.change_roster(change)

    def change_loans(self, change: records.LoanChange) -> None:
        """Apply a LOANS record, unless its group is unknown."""
        if (group := self.get(change.group)) is not None:
            group.change_loans(change)

    def hide_loans(self, hidden: PendingSet) -> None:
        """Take the running events that a split has moved away out of the groups' own progress."""
        for group in self.values():
            for run in group.loans.hide(hidden) if group.loans is not None else ():
                group.settle(*run)

    def restore(self, written: Iterable[GroupSnapshot]) -> None:
        """Add the groups of a GROUPS record that are missing."""
        for snapshot in written:
            if snapshot.retries.group not in self:
                self[snapshot.retries.group] = GroupState.of(snapshot, self._hidden.visible)

    def clear(self) -> None:
        super().clear()
        self._ended.clear()

    def load(self, _lsn: int, /) -> None:
        for key, raw in self._store.scan():
            self[key.decode()] = GroupState.of(_decode(raw), self._hidden.visible)

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        """Copy the groups now, and encode them lazily in the checkpoint thread."""
        groups = [(name, group.copy()) for name, group in self.items()]
        ended = self._ended - self.keys()
        self._ended = set()
        return Changes(
            ((name.encode(), msgspec.msgpack.encode(one.snapshot(name))) for name, one in groups),
            [name.encode() for name in ended],
        )
