"""The leader's record of how far one follower has replicated, and what to send it next.

A replication session starts with a `begin` request, which finds where the two logs diverge. The
leader then sends one append at a time. Any failure starts a new session.
"""

from typing import Final, Protocol

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.epochs import (
    EpochHistory,
    Extent,
    before_fork,
    common_prefix_end,
)
from chronosdb.node.replication.messages import (
    AppendItem,
    AppendResult,
    BeginItem,
    BeginResult,
    PlainPoint,
    Status,
)
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.wal import Log

#: This much of the log's tail is assumed to be in the page cache, and is read on the event loop.
_HOT_BYTES: Final = 4 * 1024 * 1024
#: Bounds of the retry backoff.
_PAUSE_MIN_S: Final = 0.02
_PAUSE_MAX_S: Final = 1.0


class LeaderEpoch(Protocol):
    """The interface through which a follower's progress tracker accesses the partition leader."""

    identity: PartitionId
    epoch: int
    log: Log
    epochs: EpochHistory

    #: The LSN below which all records are committed. It never falls.
    high_watermark: int

    def counts(self, node: str) -> bool:
        """Return whether a follower counts towards the commit quorum, by being in the ISR."""
        ...

    @property
    def version(self) -> int:
        """The partition's metadata version, which rises when its leader or replicas change."""
        ...

    def begun(self, node: str, lsn: int) -> None:
        """Record that a follower's log now ends at `lsn`, even if it was longer before."""
        ...

    def reached(self, node: str, lsn: int, sent_lsn: int, sent_s: float) -> None:
        """Record that a follower has fsynced its log up to `lsn`.

        The append was sent at time `sent_s`, when the leader's log ended at `sent_lsn`.
        """
        ...

    def lost(self) -> None:
        """Note that a follower's session has ended, so that commits may need the spare follower."""
        ...

    def refused(self, epoch: int) -> None:
        """Step down, because a follower knows of a newer epoch."""
        ...


class FollowerProgress:
    """The replication state of one follower of one partition."""

    def __init__(self, leader: LeaderEpoch, node: str, piece_bytes: int) -> None:
        self._leader = leader
        self.node = node
        self._piece_bytes = piece_bytes
        #: The epoch has ended, or the follower was removed.
        self.over = False
        #: A request to the follower is in flight.
        self.busy = False
        #: The newest records can be committed without this follower, so they are sent later.
        self.is_spare = False
        #: When the sender will next check this follower; None if it waits to be woken.
        self.due_s: float | None = None
        #: Whether a replication session must be started before records can be sent.
        self.must_begin = True
        self._session = 0
        self._next_lsn = 0
        #: For the session's first append; see the fields of `AppendItem` with these names.
        self._reset: PlainPoint | None = None
        self._forked_lsn: int | None = None
        self._fork_is_inexact = False
        #: The end of the follower's log in its last acknowledgement.
        self._acked_lsn = 0
        #: The unsent remainder of a record that is sent in pieces.
        self._rest = b""
        #: The high watermark last sent; -1 forces the session's first append.
        self._sent_watermark = -1
        #: The start of the leader's log, as last reported to the follower.
        self._sent_start_lsn = 0
        self._backoff = Backoff(_PAUSE_MIN_S, _PAUSE_MAX_S)

    @property
    def name(self) -> str:
        """The partition's name in log messages."""
        return f"{self._leader.identity.topic}/{self._leader.identity.partition}"

    @property
    def streams(self) -> bool:
        """Whether the follower is in a replication session and ready to receive records."""
        return not self.must_begin and self._reset is None

    @property
    def end_lsn(self) -> int:
        """The end of the leader's log."""
        return self._leader.log.end_lsn

    @property
    def counts(self) -> bool:
        """Whether the follower counts towards the commit quorum, by being in the ISR."""
        return self._leader.counts(self.node)

    @property
    def backlog(self) -> int:
        """The number of bytes not yet sent to the follower."""
        return self._leader.log.end_lsn - self._next_lsn

    @property
    def could_end_a_commit(self) -> bool:
        """Whether the follower lacks records that are not committed yet."""
        return max(self._next_lsn, self._leader.high_watermark) < self._leader.log.end_lsn

    @property
    def has_updates(self) -> bool:
        """Whether there is anything to send, even if only a new high watermark."""
        return self.must_begin or self._next_lsn < self._leader.log.end_lsn or self.is_behind

    @property
    def is_behind(self) -> bool:
        """Whether the follower lacks the latest high watermark or log start."""
        leader = self._leader
        return (
            self._sent_watermark < leader.high_watermark
            or self._sent_start_lsn < leader.log.start_lsn
        )

    def begin_item(self) -> BeginItem:
        """Build this follower's part of a request to start replication sessions."""
        identity = self._leader.identity
        # An in-sync replica has not been dropped, so there is no need to wait for its node's
        # metadata.
        version = 0 if self.counts else self._leader.version
        return BeginItem(identity.topic_id, identity.partition, self._leader.epoch, version)

    def begun(self, response: BeginResult) -> None:
        """Handle the follower's response to a session start: find the LSN to replicate from.

        That is the end of the two logs' common prefix. If there is none, or the leader has deleted
        that part, the follower must empty its log and restart at the leader's first segment.
        """
        if response.status is Status.STALE:
            self._leader.refused(response.epoch)
        if response.status is not Status.OK:
            self.failed()
            return
        log = self._leader.log
        epochs = self._leader.epochs
        mine = Extent(log.start_lsn, log.end_lsn, epochs.epoch_starts, epochs.fingerprints)
        theirs = Extent(
            response.start_lsn, response.end_lsn, response.epoch_starts, response.fingerprints
        )
        lsn = common_prefix_end(mine, before_fork(mine, theirs))
        start = log.segments()[0].start
        self._reset = self._forked_lsn = None
        self._fork_is_inexact = lsn is None
        if lsn is None or lsn < start.lsn:
            self._forked_lsn = epochs.epoch_starts[0].lsn if lsn is None else lsn
            lsn = start.lsn
            self._reset = PlainPoint(start.lsn, start.offset, start.position, start.ts_ms)
        self._leader.begun(self.node, lsn)
        self.must_begin = False
        self._session = response.session
        self._next_lsn = lsn
        self._rest = b""
        self._sent_watermark = -1

    @property
    def must_read_ahead(self) -> bool:
        """Whether the next records may be on disk only, so that a thread must `load` them."""
        is_far = self._leader.log.end_lsn - self._next_lsn > _HOT_BYTES
        return is_far and self._reset is None and not self._rest

    def load(self, max_bytes: int) -> None:
        """Read the records of the next append from the log, unless that was done already.

        Raises:
            CorruptRecord: the next record cannot be read from the leader's log.
            OutOfRange, LogClosed: the segment was just deleted, or the epoch ended.
            OutOfFiles: the process has no free file descriptor.
        """
        log = self._leader.log
        if not self._rest and self._reset is None and self._next_lsn < log.end_lsn:
            self._rest = log.raw(self._next_lsn, max_bytes)

    def append_item(self) -> AppendItem:
        """Build the follower's next append, with the records that `load` has read."""
        assert not self.must_begin
        raw = self._rest
        piece = raw[: self._piece_bytes]
        self._rest = raw[self._piece_bytes :]
        identity = self._leader.identity
        leader = self._leader
        return AppendItem(
            identity.topic_id,
            identity.partition,
            leader.epoch,
            self._session,
            self._next_lsn,
            leader.high_watermark,
            leader.log.start_lsn,
            self._reset,
            not self._rest,
            piece,
            self._forked_lsn,
            regressed=self._next_lsn < self._acked_lsn,
            fork_is_inexact=self._fork_is_inexact,
        )

    def appended(
        self, item: AppendItem, response: AppendResult, sent_lsn: int, sent_s: float
    ) -> None:
        """Update the follower's replication progress from its response to an append."""
        if response.status is Status.STALE:
            self._leader.refused(response.epoch)
        if response.status is not Status.OK:
            self.failed()
            return
        if item.whole:  # a partial record can still be rejected, e.g. by a full disk
            self._backoff.reset()
            self._next_lsn = self._acked_lsn = response.end_lsn
            self._sent_watermark = item.high_watermark
            self._sent_start_lsn = item.start_lsn
            self._leader.reached(self.node, response.end_lsn, sent_lsn, sent_s)

    def failed(self) -> None:
        """End the replication session after a failure: the follower's log end is now unknown."""
        if not self.must_begin and not self.over:
            self._leader.lost()
        self.must_begin = True
        self._rest = b""

    def pause_s(self) -> float:
        """Return the next retry delay, with exponential backoff."""
        return self._backoff.next_s()
