"""The members that may hold leases of one group in one partition, as the log records them."""

from array import array
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from chronosdb.node.partition.stored.records import Handover, RosterChange

#: The entry of all native members that are not cooperative, and so resume no leases. Nobody waits for them.
PLAIN: Final = 0
#: The entry of all pulling clients. They resume a lease by using its receipt, and cannot be asked.
PULLERS: Final = 1


@dataclass(slots=True)
class Roster:
    """The entries of the members that may hold leases; see `delivering/grace.py`.

    Invariant: a member is sent events only while it has an entry, and there is no `handover`.
    """

    entries: set[int] = field(default_factory=set)
    handover: Handover | None = None
    generation: int = 0

    def apply(self, change: RosterChange) -> None:
        """Apply a ROSTER record."""
        if change.handover is not None:
            self.entries.clear()
        if change.handover is not None or change.added:
            self.handover = change.handover
        self.generation = change.generation
        self.entries.update(array("q", change.added))
        self.entries.difference_update(array("q", change.removed))

    def copy(self) -> Roster:
        return Roster(self.entries.copy(), self.handover, self.generation)

    def snapshot(self, group: str) -> RosterChange:
        """Return the change that turns an empty roster into this one."""
        return RosterChange(group, pack_entries(self.entries), b"", self.handover, self.generation)


def pack_entries(entries: Iterable[int]) -> bytes:
    """Encode entries for a `RosterChange`."""
    return array("q", sorted(entries)).tobytes()
