"""Lets the effects of jobs use a part of a full disk's reserve (I16).

Effects are new data. But retention deletes no segment with an unfinished job or an unrelayed effect, so
refusing them all would keep the disk full. A transaction without a job is refused, as a publish is.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.node.partition.writing.transactions import CommitProposal, ReceiveProposal
from chronosdb.wal import Log

#: The shares of the logs' reserve that a write leaves. A commit leaves room to relay its effects.
LEAVES_ALL: Final = 1.0
_LEFT_BY_COMMITS: Final = 3 / 4
_LEFT_BY_RELAYS: Final = 1 / 2


def left_by(proposal: Proposal) -> float:
    """Return the share of the reserve that a sheddable proposal must leave."""
    if isinstance(proposal, ReceiveProposal):
        return _LEFT_BY_RELAYS
    ends_jobs = isinstance(proposal, CommitProposal) and proposal.has_inputs
    return _LEFT_BY_COMMITS if ends_jobs else LEAVES_ALL


def room_in(log: Log, left: float) -> float:
    """Return how many bytes a log can take, if the share `left` of the reserve must stay free."""
    reserve = log.options.disk_reserve_bytes - log.options.disk_floor_bytes
    return max(0, log.spendable(emergency=True) - reserve * left) + max(0, log.reserved_bytes)


class EffectRoom:
    """The disk space for the effects of all partitions of a node."""

    def __init__(self) -> None:
        #: The size of the writes that are admitted, and may not be on the disk yet.
        self._writing_bytes = 0

    @contextmanager
    def taken(self, log: Log, nbytes: int, left: float) -> Iterator[bool]:
        """Tell whether a write may use the reserve, and hold its room meanwhile."""
        fits = left < LEAVES_ALL and self._writing_bytes + nbytes <= room_in(log, left)
        self._writing_bytes += nbytes * fits
        try:
            yield fits
        finally:
            self._writing_bytes -= nbytes * fits
