"""Leader epoch history, and finding the common prefix of two logs. No I/O.

Every record carries its leader's epoch, and each epoch has one leader, which appends in order. Two
logs that share an epoch are therefore equal up to the earlier end of that epoch. An epoch number
can be used twice only if a node was silently restored to older data. Comparing checksums of each
epoch's first record detects this.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from chronosdb.wal import Record
from chronosdb.wal.crc import crc32c

#: Epochs remembered after retention has deleted their records. They show whether a replica that
#: returns after a long absence has only fallen behind, or holds records that the cluster lost.
_DELETED_EPOCHS: Final = 256


class EpochStart(NamedTuple):
    """The start of a leader epoch in a log."""

    epoch: int
    #: The LSN of the epoch's first stored record.
    lsn: int


class EpochHistory:
    """The leader epochs of one log, oldest first."""

    def __init__(self, epoch_starts: Iterable[tuple[int, int]] = ()) -> None:
        #: Invariant: epochs and lsns ascend strictly.
        self.epoch_starts = [EpochStart(*start) for start in epoch_starts]
        #: The `fingerprint` of each epoch's first record. It is known only for the newest epochs.
        self.fingerprints: dict[int, int] = {}

    @property
    def last(self) -> int:
        """The epoch of the newest record; 0 in a log without any."""
        return self.epoch_starts[-1].epoch if self.epoch_starts else 0

    def note(self, epoch: int, lsn: int) -> None:
        """Track a record of `epoch` that was appended at `lsn`."""
        if epoch != self.last:
            assert epoch > self.last, (epoch, self.last)
            self.epoch_starts.append(EpochStart(epoch, lsn))

    def note_record(self, record: Record) -> None:
        """If a newly appended record begins a leader epoch, remember its LSN and checksum."""
        if record.epoch != self.last:
            self.note(record.epoch, record.lsn)
            self.fingerprints[record.epoch] = fingerprint(record)

    def truncate(self, lsn: int) -> None:
        """Drop the epochs that start at or after `lsn`."""
        while self.epoch_starts and self.epoch_starts[-1].lsn >= lsn:
            self.fingerprints.pop(self.epoch_starts.pop().epoch, None)

    def begin_at(self, lsn: int, keep: int = _DELETED_EPOCHS) -> None:
        """Prune the leader epoch history now that the log starts at `lsn`.

        Of the epochs that have no records left, only the newest `keep` are remembered.
        """
        gone = bisect_right(self.epoch_starts, lsn, key=lambda start: start.lsn) - 1 - keep
        if gone > 0:
            for start in self.epoch_starts[:gone]:
                self.fingerprints.pop(start.epoch, None)
            del self.epoch_starts[:gone]

    def clear(self) -> None:
        self.epoch_starts.clear()
        self.fingerprints.clear()


class Extent(NamedTuple):
    """A log's bounds and epochs, used to compare it with another replica's log."""

    start_lsn: int
    end_lsn: int
    epoch_starts: Sequence[tuple[int, int]]
    fingerprints: Mapping[int, int] = {}


def fingerprint(record: Record) -> int:
    """Identify an epoch by its first record, which holds the leader's name and the time."""
    return crc32c(record.ts_ms.to_bytes(8, signed=True) + record.body)


def before_fork(leader: Extent, follower: Extent) -> Extent:
    """Return the follower's LSN range and epochs, up to the first conflicting epoch.

    An epoch conflicts if both logs contain it, but its first record differs in LSN or checksum.
    """
    starts = dict(leader.epoch_starts)
    for number, (epoch, lsn) in enumerate(follower.epoch_starts):
        if epoch in starts and _is_whole(leader, starts[epoch]) and _is_whole(follower, lsn):
            known = {log.fingerprints.get(epoch) for log in (leader, follower)} - {None}
            if lsn != starts[epoch] or len(known) > 1:
                return Extent(follower.start_lsn, lsn, follower.epoch_starts[:number])
    return follower


def _is_whole(log: Extent, lsn: int) -> bool:
    """Tell whether `lsn` is known to be an epoch's true start.

    If the log itself starts there, the epoch may have begun earlier, in a deleted segment.
    """
    return lsn > min(log.start_lsn, log.epoch_starts[0][1]) or lsn == 0


def common_prefix_end(leader: Extent, follower: Extent) -> int | None:
    """Return the LSN up to which the follower's log matches the leader's.

    None means that the follower must discard its log.
    """
    ends = _ends(leader)
    for epoch, end_lsn in reversed(_ends(follower).items()):
        if epoch in ends:
            return min(ends[epoch], end_lsn)
    # No shared epoch. All records before a log's start were committed, so it can resume there.
    lsn = follower.start_lsn
    return lsn if leader.start_lsn <= lsn <= leader.end_lsn else None


def _ends(log: Extent) -> dict[int, int]:
    """Return the end LSN of each epoch, oldest first."""
    stops = [*(lsn for _, lsn in log.epoch_starts), log.end_lsn][1:]
    return {epoch: stop for (epoch, _), stop in zip(log.epoch_starts, stops, strict=True)}
