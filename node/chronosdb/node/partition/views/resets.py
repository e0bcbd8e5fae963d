"""What a group's resets leave of its earlier outcomes. A reset undoes only those from its target on."""

from dataclasses import dataclass
from typing import Final

from chronosdb.node.partition.views.groups import GroupState
from chronosdb.sched import RunSet

_END: Final = 2**63 - 1
#: The resets that are remembered. The positions before an older one count as skipped.
_STARTS_MAX: Final = 256


@dataclass(slots=True)
class Resets:
    """The history of one group."""

    #: The LSN and the position of its creation and of its resets. Invariant: both ascend.
    starts: list[tuple[int, int]]
    #: The positions that it has passed without settling them.
    skipped: RunSet

    @classmethod
    def of_new_group(cls, lsn: int, start: int) -> Resets:
        """Return the history of a group that has only been created."""
        return cls([(lsn, start)], RunSet([(0, start)] if start else []))

    def add(self, lsn: int, start: int, former: GroupState) -> bool:
        """Note a reset to `start`. Return False if no earlier outcome is left, as in a Kafka group."""
        for run in former.cursor.unsettled_spans(0, start):
            self.skipped.add(*run)
        self.skipped.remove(start, _END)
        self.starts = [*(one for one in self.starts if one[1] < start), (lsn, start)]
        if len(self.starts) > _STARTS_MAX:
            del self.starts[0]
            self.skipped.add(0, self.starts[0][1])
        return self.skipped.count < start or len(former.retries) > 0

    def undone_from(self, lsn: int) -> int:
        """Return the first position for which a later reset has undone the record at `lsn`."""
        if lsn < self.starts[0][0]:
            return 0
        return next((start for since, start in self.starts if since > lsn), _END)

    def saved_from(self, first: int) -> tuple[list[tuple[int, int]], bytes]:
        """Forget the positions below `first`, and return the fields for a checkpoint."""
        self.skipped.remove(0, first)
        return self.starts, self.skipped.edges().tobytes()
