"""Which leader wrote which part of a log, and up to where two logs agree (pure).

Every record carries the epoch of the leader that wrote it, a leader writes its records one after the
other, and each epoch has one leader. So two logs that both hold records of an epoch are equal up to
where the first of them leaves it. Only an undetected rollback of a node can issue an epoch twice; a
fingerprint of each epoch's first record exposes that.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from chronosdb.wal import Record
from chronosdb.wal.crc import crc32c


class EpochStart(NamedTuple):
    """A leader's part of a log."""

    epoch: int
    #: Of the first record of this epoch that the log holds.
    lsn: int


class EpochHistory:
    """The reigns of one log, oldest first."""

    def __init__(self, epoch_starts: Iterable[tuple[int, int]] = ()) -> None:
        #: Invariant: epochs and lsns ascend strictly.
        self.epoch_starts = [EpochStart(*reign) for reign in epoch_starts]
        #: By epoch; known for the newest ones.
        self.fingerprints: dict[int, int] = {}

    @property
    def last(self) -> int:
        """The epoch of the newest record; 0 in a log without any."""
        return self.epoch_starts[-1].epoch if self.epoch_starts else 0

    def note(self, epoch: int, lsn: int) -> None:
        """A record of `epoch` was written at `lsn`, the end of the log."""
        if epoch != self.last:
            assert epoch > self.last, (epoch, self.last)
            self.epoch_starts.append(EpochStart(epoch, lsn))

    def note_record(self, record: Record) -> None:
        """Note a record at the end of the log, with its fingerprint if it begins an epoch."""
        if record.epoch != self.last:
            self.note(record.epoch, record.lsn)
            self.fingerprints[record.epoch] = fingerprint(record)

    def truncate(self, lsn: int) -> None:
        """The log ends at `lsn` from now on."""
        while self.epoch_starts and self.epoch_starts[-1].lsn >= lsn:
            self.fingerprints.pop(self.epoch_starts.pop().epoch, None)

    def begin_at(self, lsn: int) -> None:
        """The log begins at `lsn` from now on."""
        gone = bisect_right(self.epoch_starts, lsn, key=lambda reign: reign.lsn) - 1
        if gone > 0:
            for reign in self.epoch_starts[:gone]:
                self.fingerprints.pop(reign.epoch, None)
            del self.epoch_starts[:gone]

    def clear(self) -> None:
        """There are no records."""
        self.epoch_starts.clear()
        self.fingerprints.clear()


class Extent(NamedTuple):
    """What must be known of a log to compare it with another."""

    start_lsn: int
    end_lsn: int
    epoch_starts: Sequence[tuple[int, int]]
    fingerprints: Mapping[int, int] = {}


def fingerprint(record: Record) -> int:
    """Identify an epoch by its first record, which holds the leader's name and the time."""
    return crc32c(record.ts_ms.to_bytes(8, signed=True) + record.body)


def before_fork(leader: Extent, follower: Extent) -> Extent:
    """Return the follower's log up to the first epoch that the two logs know as different ones."""
    starts = dict(leader.epoch_starts)
    for number, (epoch, lsn) in enumerate(follower.epoch_starts):
        if epoch in starts and _is_whole(leader, starts[epoch]) and _is_whole(follower, lsn):
            known = {log.fingerprints.get(epoch) for log in (leader, follower)} - {None}
            if lsn != starts[epoch] or len(known) > 1:
                return Extent(follower.start_lsn, lsn, follower.epoch_starts[:number])
    return follower


def _is_whole(log: Extent, lsn: int) -> bool:
    """Tell whether an epoch first seen at `lsn` began there, and not in a deleted segment."""
    return lsn > log.start_lsn or lsn == 0


def common_prefix_end(leader: Extent, follower: Extent) -> int | None:
    """Up to which lsn the follower's log is the leader's too.

    None: nowhere; the follower has to begin anew.
    """
    ends = _ends(leader)
    for epoch, end_lsn in reversed(_ends(follower).items()):
        if epoch in ends:
            return min(ends[epoch], end_lsn)
    # It has nothing of the leader's. But a log begins where all before was committed: there it may stay.
    lsn = follower.start_lsn
    return lsn if leader.start_lsn <= lsn <= leader.end_lsn else None


def _ends(log: Extent) -> dict[int, int]:
    """Where each reign ends, oldest first."""
    stops = [*(lsn for _, lsn in log.epoch_starts), log.end_lsn][1:]
    return {epoch: stop for (epoch, _), stop in zip(log.epoch_starts, stops, strict=True)}
