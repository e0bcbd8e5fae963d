"""Retirement: deletes the oldest segments of a partition's log, after carrying forward what is alive.

In this order, so that a crash anywhere between leaves a log that says everything: events that are pending,
or that fired later, are stored again (CARRY); the groups are written down (GROUPS); then the segments go. The
views are saved before, only so that the next start need not compute them anew from what is left. What was
begun and not finished is begun anew, and costs no more than its space.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from chronosdb.node.partition.stored.carry import BYTES_MAX, Load
from chronosdb.node.partition.trimming.prefix import CarryBudget, Prefix
from chronosdb.node.partition.trimming.rewrite import CarryProposal, GroupsProposal, settled
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.node.runtime.environment import Threads
from chronosdb.node.runtime.future import Future
from chronosdb.sched import PendingSet
from chronosdb.wal import CorruptRecord, Log, OutOfFiles, Point, SegmentInfo
from chronosdb.wire.errors import ChronosError, Conflict, Overloaded

logger = logging.getLogger(__name__)

#: About as much is read and carried before it is deleted; less where there is not so much room.
_PASS_BYTES: Final = 1024 * 1024 * 1024
#: Between two steps of reading, and between two records that are carried: publishers go first.
_PAUSE_S: Final = 0.004
#: The window that the committer uses is looked up once a second.
_WINDOW_SLACK_MS: Final = 2000
_END: Final = object()


@dataclass(frozen=True, slots=True)
class RetentionLimits:
    """How much of a partition's past is kept; 0: all of it."""

    #: After this time a segment may go; never before the dedup window is over.
    ms: int = 0
    #: The oldest segments may go while the log is larger.
    nbytes: int = 0
    #: A group without which nothing goes: it may begin later, and must find everything then.
    keeper: str | None = None

    def __bool__(self) -> bool:
        return bool(self.ms or self.nbytes)


#: Nothing is ever deleted.
KEEP_FOREVER: Final = RetentionLimits()


def may_delete(
    segments: Sequence[SegmentInfo],
    limits: RetentionLimits,
    now_ms: int,
    *,
    window_lsn: int,
    position: int,
    carried_bytes: int = 0,
    old_lsn: int = 0,
) -> Sequence[SegmentInfo]:
    """The oldest segments that nothing needs: below the dedup window, and below `position`.

    What was stored again and is pending: the log is none the smaller for that being stored once more.
    Records below `old_lsn` are older than the limit, whatever their timestamps say.
    """
    total = segments[-1].end.lsn - segments[0].start.lsn - carried_bytes
    for count, segment in enumerate(segments[:-1]):
        is_old = limits.ms and (
            segment.end.ts_ms <= now_ms - limits.ms or segment.end.lsn <= old_lsn
        )
        is_too_much = limits.nbytes and total > limits.nbytes
        is_needed = segment.end.lsn > window_lsn or segment.end.position > position
        if is_needed or not (is_old or is_too_much):
            return segments[:count]
        total -= segment.nbytes
    return segments[:-1]


class LogTrimmer:
    """One partition's."""

    def __init__(
        self,
        threads: Threads,
        log: Log,
        state: PartitionState,
        committer: Committer,
        *,
        counters: Counters,
        limits: RetentionLimits,
        window_ms: int,
        record_bytes: int,
        name: str,
    ) -> None:
        self._threads = threads
        self._log = log
        self._state = state
        self._committer = committer
        self._counters = counters
        self.limits = limits
        self._window_ms = window_ms
        self._record_bytes = record_bytes
        self._name = name
        self._stopping = False
        #: Whether the settings have changed since the running pass began.
        self._outdated = False
        #: Up to which lsn each pass has stored events again, how large they were, and which may be pending.
        self._carried: deque[tuple[int, float, PendingSet]] = deque()
        #: Held during a pass: the log must not be closed under it.
        self.passing = trio.Lock()

    @property
    def min_age_ms(self) -> int:
        """Nothing is deleted before this time has passed since it was written."""
        return max(self.limits.ms, self._window_ms)

    def reconfigure(self, limits: RetentionLimits, window_ms: int) -> None:
        """Apply changed topic settings. A pass that was planned under the old ones deletes nothing more."""
        self._outdated |= (limits, window_ms) != (self.limits, self._window_ms)
        self.limits, self._window_ms = limits, window_ms

    def stop(self) -> None:
        """Let a pass end at its next step."""
        self._stopping = True

    async def run(self, now_ms: int) -> None:
        """Delete what may go now. What is refused on the way is tried again another time."""
        async with self.passing:
            self._outdated = False
            try:
                # The log is closed by whoever holds this next, when the partition is stopping.
                gone = () if self._stopping else self._may_go(now_ms)
                while gone:
                    some = _share(gone, min(_PASS_BYTES, self._spare_bytes()))
                    await self._retire(some)
                    gone = gone[len(some) :]
            except (ChronosError, CorruptRecord, OutOfFiles) as error:
                if not self._stopping:
                    logger.info("%s: old segments stay for now: %s", self._name, error)

    def pinned_bytes(self, now_ms: int) -> dict[str, int]:
        """Return, by group, the size of the segments past retention that the group still needs."""
        if self._stopping or not self.limits:
            return {}
        cursors = {name: group.cursor.low for name, group in self._state.groups.items()}
        if self.limits.keeper is not None:
            cursors.setdefault(self.limits.keeper, -1)
        newest = self._log.segments()[-1].start.position
        if min(cursors.values(), default=newest) >= newest:
            return {}
        try:
            expired = self._expired(now_ms, newest)
        except (CorruptRecord, OutOfFiles):
            return {}  # A status request must not fail because a log is unreadable.
        return {
            name: nbytes
            for name, low in cursors.items()
            if (nbytes := sum(one.nbytes for one in expired if one.end.position > low))
        }

    def _may_go(self, now_ms: int) -> Sequence[SegmentInfo]:
        keeper = self.limits.keeper
        if keeper is not None and keeper not in self._state.groups:
            return ()
        self._committer.observe_time()
        return self._expired(now_ms, settled(self._state))

    def _expired(self, now_ms: int, position: int) -> Sequence[SegmentInfo]:
        """Return the oldest segments that are past retention and end at or below `position`."""
        segments = self._log.segments()
        if len(segments) == 1:
            return ()
        log_ms = max(now_ms, self._log.last_ts_ms)
        window = self._state.window_at(log_ms, self._window_ms + _WINDOW_SLACK_MS)
        return may_delete(
            segments,
            self.limits,
            now_ms,
            window_lsn=window.lsn,
            position=position,
            carried_bytes=self._carried_bytes(segments[0].start.lsn),
            old_lsn=self._state.age.older_than(self.limits.ms).lsn,
        )

    def _carried_bytes(self, start_lsn: int) -> int:
        """What of the log is there because it was stored again, and is pending still."""
        while self._carried and self._carried[0][0] <= start_lsn:
            self._carried.popleft()
        for _, _, offsets in self._carried:
            offsets.keep_all(self._state.timers.pending)
        return int(sum(each * len(offsets) for _, each, offsets in self._carried))

    async def _retire(self, gone: Sequence[SegmentInfo]) -> None:
        cut = gone[-1].end
        # Nothing is carried in vain.
        self._may_save(cut)
        cancelled = self._state.timers.cancelled.between(0, cut.offset)
        # What was as large as a batch may be is a little larger now.
        largest = self._record_bytes + self._record_bytes // 4
        room = CarryBudget(min(BYTES_MAX, self._record_bytes // 2), largest, self._spare_bytes())
        prefix = Prefix(self._log, cut.lsn, cancelled, room)
        carried = await self._carry(prefix)
        self._check_settings()
        await self._write(partial(GroupsProposal, cut, self._window_ms, self._record_bytes))
        while self._may_save(cut) and not self._stopping:
            reached = self._state.dedup_expired_lsn
            await self._committer.save_views()
            # Nothing else tells the ids of what is deleted: to forget many takes more than one checkpoint.
            if not reached < self._state.dedup_expired_lsn < cut.lsn:
                break
        self._check_settings()
        await self._committer.drop_before(cut.lsn)
        await self._forget(prefix)
        nbytes = cut.lsn - gone[0].start.lsn
        self._counters.dropped_bytes += nbytes
        logger.info(
            "%s: %d segments with %d bytes were deleted; the log begins at offset %d, %d events"
            " before it were carried forward",
            self._name,
            len(gone),
            nbytes,
            cut.offset,
            carried,
        )

    def _check_settings(self) -> None:
        if self._outdated:
            raise Conflict("the topic's settings have changed")

    async def _carry(self, prefix: Prefix) -> int:
        """Store again what is alive; how many events."""
        carried, nbytes = PendingSet(), 0
        had_space = self._committer.has_space()
        steps = prefix.loads()
        while (step := await self._threads.run(next, steps, _END)) is not _END:
            if self._stopping:
                raise Overloaded("the node is shutting down")
            if isinstance(step, Load):
                if had_space and not self._committer.has_space():
                    raise Overloaded("the disk has become full meanwhile")
                await self._write(partial(CarryProposal, step))
                carried.add_many(step.offsets)
                nbytes += step.nbytes
            await trio.sleep(_PAUSE_S)
        count = len(carried)
        if count:
            self._carried.append((self._log.end_lsn, nbytes / count, carried))
        return count

    def _spare_bytes(self) -> int:
        """What carrying may use; on a full disk half of what is left, for events must fire meanwhile."""
        left = self._log.spendable(emergency=True)
        return max(self._log.spendable(emergency=False), left // 2)

    async def _write(self, proposal: Callable[[Outcome], Proposal]) -> None:
        """Have something written; returns when it is on disk."""
        reply = Future[ChronosError | None]()
        self._committer.submit(proposal(reply.set))
        error = await reply.get()
        if error is not None:
            raise error

    def _may_save(self, cut: Point) -> bool:
        """Whether there is space for a checkpoint; on a full disk an older one will do.

        Raises:
            Overloaded: there is none, and the views in the store need what is before `cut`.
        """
        has_space = self._committer.has_space()
        if not has_space and self._state.saved_lsn < cut.lsn:
            raise Overloaded("there is no disk space for saving the views")
        return has_space

    async def _forget(self, prefix: Prefix) -> None:
        """Let the views lose what only a deleted part of the log needed.

        Not a moment before: after a crash a group may begin in that part. Rows that stay, because of a
        crash here or a full disk, mean nothing.
        """
        # As in views that are computed from what the log still says.
        self._state.timers.cancelled.discard_all(prefix.cancels)
        if self._committer.has_space():
            await self._threads.run(self._state.carried.forget, prefix.carries)


def _share(segments: Sequence[SegmentInfo], nbytes: int) -> Sequence[SegmentInfo]:
    """The first of them, at least one and about `nbytes`."""
    limit = segments[0].start.lsn + nbytes
    return [s for i, s in enumerate(segments) if i == 0 or s.end.lsn <= limit]
