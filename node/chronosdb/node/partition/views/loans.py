"""The events of one group that were running when their partition was split (guarantee I33).

A worker knows such an event by the partition that delivered it, the *parent*. If the split moves the
event, its new partition therefore *lends* it to the parent until the lease ends. The parent logs how
that happened, and the lender asks for it. Both begin with the same LOANS record.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from chronosdb.node.partition.stored.records import (
    LoanChange,
    LoanEnd,
    Run,
    pack_runs,
    unpack_runs,
)
from chronosdb.sched import PendingSet, RunSet


@dataclass(slots=True)
class Loans:
    """One partition's record of a group's loans. Only `parent` uses more than `lent`."""

    parent: int
    #: The running events that belong to this partition. In the parent, they are ordinary leases.
    lent: RunSet = field(default_factory=RunSet)
    #: The running events that belong to other partitions.
    borrowed: RunSet = field(default_factory=RunSet)
    #: What became of the borrowed events. This stays until the group's next loans replace it.
    ends: list[LoanEnd] = field(default_factory=list)

    @classmethod
    def of(cls, change: LoanChange) -> Loans:
        """Restore loans from a record that begins them, or from a snapshot."""
        assert change.parent is not None
        lent = RunSet(unpack_runs(change.lent))
        return cls(change.parent, lent, RunSet(unpack_runs(change.borrowed)), list(change.ends))

    def snapshot(self, group: str) -> LoanChange:
        """Return the change that `of` turns into these loans."""
        runs = pack_runs(self.lent), pack_runs(self.borrowed)
        return LoanChange(group, list(self.ends), self.parent, *runs)

    def copy(self) -> Loans:
        return Loans.of(self.snapshot(""))

    def hide(self, hidden: PendingSet) -> list[Run]:
        """Note which of the running events belong to other partitions, and return those."""
        positions = (at for run in self.lent for at in hidden.between(*run).to_array().tolist())
        runs = list(RunSet((position, position + 1) for position in positions))
        for run in runs:
            self.lent.remove(*run)
            self.borrowed.add(*run)
        return runs

    def acks(self, runs: Iterable[Run]) -> list[LoanEnd]:
        """Return the ends that an ack of `runs` gives to borrowed events."""
        return [LoanEnd(*part, 1, "acked") for run in runs for part in self.borrowed.overlaps(*run)]

    def was_erased(self, start: int, stop: int) -> bool:
        """Tell whether an erasure has ended the lease on any borrowed event in `[start, stop)`."""
        return any(
            end.how == "erased" and start < end.stop and end.start < stop for end in self.ends
        )

    def end(self, end: LoanEnd) -> None:
        """Apply the end of a lease. If an event has several, the first counts."""
        self.lent.remove(end.start, end.stop)
        self.ends += (end.part(*run) for run in self.borrowed.remove(end.start, end.stop))
