"""Deletes the oldest segments of a partition's log.

The steps are ordered so that a crash at any point loses nothing:

1. Copy the events that are still needed to the end of the log (CARRY records). In a compacted topic
   these include the last of each key, whose positions follow (KEEP records; see `compaction.py`).
2. Append a snapshot of the consumer groups (GROUPS), of the relayed effects (RECEIVED) and of
   transactional Kafka producers (PRODUCERS).
3. Checkpoint the partition's state, so that the next start need not rebuild it.
4. Delete the segments.

An interrupted attempt starts again from step 1. The only cost is disk space. On a full disk, step 3
follows step 4. Each pass begins by sealing the open segment if that is due (`sealing.py`).
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import trio

from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.stored.carry import BYTES_MAX, Load
from chronosdb.node.partition.stored.keep import ENDED, Keep
from chronosdb.node.partition.trimming import compaction, sealing
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.trimming.prefix import CarryBudget, Prefix, Shortage
from chronosdb.node.partition.trimming.rewrite import (
    CarryProposal,
    GroupsProposal,
    keep,
    log_start,
    rewrite_corrections,
    rewrite_producers,
    rewrite_received,
    seal,
)
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.disk.loop_reads import read_retrying
from chronosdb.node.runtime.environment import Environment
from chronosdb.sched import PendingSet
from chronosdb.wal import CorruptRecord, Log, OutOfFiles, Point, SegmentInfo
from chronosdb.wire.errors import ChronosError, Conflict, Overloaded

logger = logging.getLogger(__name__)

#: Approximate bytes of log deleted per pass; fewer when disk space is short.
_PASS_BYTES: Final = 1024 * 1024 * 1024
#: The pause after each read step and CARRY record, which gives publishes priority. A compaction
#: makes none: it reads every event, and would fall behind its publishers.
_PAUSE_S: Final = 0.004
#: A compacted log that has grown by this much is checked before its time.
_GROWTH_BYTES: Final = 16 * 1024 * 1024
#: The committer updates its dedup window only once a second.
_WINDOW_SLACK_MS: Final = 2000
#: The most that one source takes in a RECEIVED record.
_SERIAL_BYTES: Final = 64
#: The most that one producer takes in a PRODUCERS record.
_PRODUCER_BYTES: Final = 96
_END: Final = object()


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
    deleted_below: int = 0,
    is_held: Callable[[SegmentInfo], bool] = lambda _: False,
) -> Sequence[SegmentInfo]:
    """Return the oldest segments that exceed the retention limits and are no longer needed.

    Deduplication needs the records from `window_lsn` on. Consumer groups need the events from
    `position` on, counted in delivery order.

    `carried_bytes` is the size of the pending events copied out of expired segments. It does not
    count towards the size limit. Records below `old_lsn` count as too old whatever their
    timestamps, and so do the positions below `deleted_below`. A segment that `is_held` is not old.
    """
    total = segments[-1].end.lsn - segments[0].start.lsn - carried_bytes
    for count, segment in enumerate(segments[:-1]):
        is_old = limits.ms and (
            segment.end.ts_ms <= now_ms - limits.ms or segment.end.lsn <= old_lsn
        )
        is_old = is_old and not is_held(segment)
        is_over_size = limits.nbytes and total > limits.nbytes
        is_needed = segment.end.lsn > window_lsn or segment.end.position > position
        is_deleted = segment.start.position < deleted_below >= segment.end.position
        if is_needed or not (is_old or is_deleted or is_over_size or limits.compacts):
            return segments[:count]
        total -= segment.nbytes
    return segments[:-1]


class LogTrimmer:
    """Applies retention to one partition's log."""

    def __init__(
        self,
        env: Environment,
        log: Log,
        state: PartitionState,
        committer: Committer,
        *,
        events: Fetcher,
        counters: Counters,
        limits: RetentionLimits,
        window_ms: int,
        record_bytes: int,
        name: str,
    ) -> None:
        self._threads = env.threads
        self._heavy = env.heavy
        self._log = log
        self._state = state
        self._committer = committer
        self.has_space = committer.has_space
        self._events = events
        self._counters = counters
        self.limits = limits
        self._window_ms = window_ms
        self._record_bytes = record_bytes
        self._name = name
        self._stopping = False
        #: Whether the settings have changed since the running pass began.
        self._outdated = False
        #: For each pass whose copies are still in the log: their end LSN, their mean size, and the
        #: offsets of those that are still pending.
        self._carried: deque[tuple[int, float, PendingSet]] = deque()
        self._stamp_ms = 0
        #: Up to here, the open segment holds only restated live state.
        self._restated_lsn = 0
        #: When the last pass began; None if there was none under the present settings.
        self.checked_ms: int | None = None
        self._checked_lsn = log.end_lsn
        #: Called after a commit if a pass should start, because of `has_grown`.
        self.on_growth: Callable[[], None] = lambda: None
        #: Tells whether a group's cursor is the offset of Kafka consumers.
        self.is_kafka_group: Callable[[str], bool] = lambda _name: False
        #: Set if the last pass had no room for its copies.
        self.shortage: Shortage | None = None
        #: Held during a pass, to keep the log open.
        self.passing = trio.Lock()

    @property
    def min_age_ms(self) -> int:
        """The age that a record must reach before time-based retention deletes it."""
        return max(self.limits.ms, self._window_ms)

    @property
    def has_grown(self) -> bool:
        """Whether a compacted log has grown so much that it should not wait for its next check."""
        return self.limits.compacts and self._log.end_lsn - self._checked_lsn >= _GROWTH_BYTES

    @property
    def is_stopped(self) -> bool:
        """Whether the partition has stopped here. Its files may have been removed."""
        return self._stopping

    def reconfigure(self, limits: RetentionLimits, window_ms: int) -> None:
        """Apply changed topic settings, aborting a pass that was planned under the old ones."""
        if (limits, window_ms) != (self.limits, self._window_ms):
            self._outdated = True
            self.checked_ms = None
        self.limits = limits
        self._window_ms = window_ms
        if limits.compacts and self._report_growth not in self._committer.listeners:
            self._committer.listeners.append(self._report_growth)

    def stop(self) -> None:
        """Abort the running retention pass at its next step."""
        self._stopping = True

    async def run(self, now_ms: int, *, stamp_ms: int = 0) -> None:
        """Delete the segments that are past retention. After a failure, the next call retries.

        Tombstones get the date `stamp_ms`, if the trusted time `now_ms` lags behind that.
        """
        async with self.passing:
            self.shortage = None
            self._stamp_ms = max(now_ms, stamp_ms)
            self._outdated = False
            self.checked_ms = now_ms
            self._checked_lsn = self._log.end_lsn
            try:
                # A stopping partition may already have closed the log.
                with suppress(Overloaded, CorruptRecord):  # Older segments can go regardless.
                    if not self._stopping and await self._must_seal(now_ms):
                        await self._write(seal)
                has_deleted = self._state.deleted_below > self._state.trimmed_position
                is_limited = (self.limits or has_deleted) and not self._stopping
                deletable = await read_retrying(self._deletable, now_ms) if is_limited else ()
                if self.limits.compacts:
                    log_ms = now_ms + self._state.times.offset_ms
                    if compaction.is_due(self._state.kept, deletable, self.limits, log_ms):
                        await self._trim(deletable, now_ms)
                    return
                while deletable:
                    batch = _leading(deletable, min(_PASS_BYTES, self._spare_bytes()))
                    await self._trim(batch, now_ms)
                    deletable = deletable[len(batch) :]
            except (ChronosError, CorruptRecord, OutOfFiles) as error:
                if not self._stopping:
                    logger.info(
                        "partition %s: cannot delete old segments, will retry: %s",
                        self._name,
                        error,
                    )

    async def delete_before(self, position: int) -> None:
        """Make `position` the first one, durably. Later passes delete the segments before it.

        The record follows the firings that it deletes, so only a compaction has to restate it.

        Raises:
            Conflict: the partition is compacted, or a native group still needs an earlier event.
        """

        def check() -> None:
            if self.limits.compacts or self._state.kept:
                raise Conflict(f"partition {self._name} is compacted: delete keys with tombstones")
            for name, low in self._cursors().items():
                if low < position and not self.is_kafka_group(name):
                    raise Conflict(f"group {name!r} still needs events of partition {self._name}")

        if position > self._state.first_position:
            await self._write(partial(log_start, position, check))

    def missing_bytes(self) -> int:
        """Return how much more free space would end the `shortage`; 0 if there is enough."""
        if self.shortage is None or self._stopping:
            return 0
        needed = self.shortage.copy_bytes
        in_reserve = math.ceil(needed / self._share) - self._room(emergency=True)
        return max(0, min(needed - self._room(emergency=False), in_reserve))

    def pinned_bytes(self, now_ms: int) -> dict[str, int]:
        """Return how many bytes of expired segments each consumer group keeps from deletion."""
        if self._stopping or not self.limits:
            return {}
        cursors = self._cursors()
        newest = self._log.segments()[-1].start.position
        if min(cursors.values(), default=newest) >= newest:
            return {}
        try:
            expired = self._expired(now_ms, newest)
        except CorruptRecord, OutOfFiles:
            return {}  # A status request must not fail because a log is unreadable.
        return {
            name: nbytes
            for name, low in cursors.items()
            if (nbytes := sum(segment.nbytes for segment in expired if segment.end.position > low))
        }

    def window_bytes(self, now_ms: int) -> int:
        """Return how many bytes past the retention limits the dedup window keeps from deletion."""
        log = self._log
        limits = self.limits
        is_shorter = 0 < limits.ms < self._window_ms
        is_over_size = 0 < limits.nbytes < log.end_lsn - log.start_lsn
        if self._stopping or limits.compacts or not (is_shorter or is_over_size):
            return 0
        try:
            cut_lsn = self._state.window_at(now_ms, limits.ms).lsn if is_shorter else 0
            if is_over_size:
                kept = limits.nbytes + self._carried_bytes(log.start_lsn)
                cut_lsn = max(cut_lsn, log.end_lsn - kept)
            return max(0, cut_lsn - self._window_lsn(now_ms))
        except CorruptRecord, OutOfFiles:
            return 0

    def _report_growth(self) -> None:
        if self.has_grown and not self.passing.locked():
            self.on_growth()

    def _cursors(self) -> dict[str, int]:
        """Return the first position that each group keeps from deletion; -1 for a missing one."""
        state = self._state
        limits = self.limits
        cursors = {
            name: max(group.cursor.low, state.deleted_below)
            for name, group in state.groups.items()
            if not (limits.ignores_offsets and self.is_kafka_group(name))
        }
        if limits.required_group is not None:
            cursors.setdefault(limits.required_group, -1)
        return cursors

    def _settled(self) -> int:
        """Return the position before which no group needs an event."""
        return min(self._cursors().values(), default=2**63 - 1)

    async def _must_seal(self, now_ms: int) -> bool:
        """Tell whether the open segment should be sealed now, so that a later pass can delete it.

        It should if it is old or large, and holds more than the copies from an earlier pass.
        """
        last = self._log.segments()[-1]
        limits = self.limits
        log_ms = now_ms + self._state.times.offset_ms
        if limits.compacts:
            return compaction.must_seal(self._state.kept, self._log, limits, log_ms)
        self._committer.observe_time()
        span_ms = sealing.span_ms(limits.ms)
        is_old = limits.ms and (
            last.start.ts_ms <= log_ms - span_ms
            or last.start.lsn < self._state.age.older_than(span_ms).lsn
        )
        is_big = limits.nbytes and last.nbytes >= sealing.size_bytes(limits.nbytes)
        is_large = sealing.is_large(last, log_ms)
        start_lsn = max(last.start.lsn, self._restated_lsn)
        stop_lsn = self._state.applied_lsn
        if start_lsn >= stop_lsn or not (is_large or is_old or is_big):
            return False
        if not is_large and await read_retrying(
            lambda: (
                bool(self._expired(now_ms, last.end.position, self._holder(now_ms)))
                and not self._deletable(now_ms)
            )
        ):
            return False  # Small segments would pile up behind the one that a group pins.
        if await self._threads.run(sealing.has_news, self._log, start_lsn, stop_lsn):
            return True
        self._restated_lsn = stop_lsn
        return False

    def _window_lsn(self, now_ms: int) -> int:
        """Return the LSN from which the dedup window needs the log."""
        return self._state.window_at(now_ms, self._window_ms + _WINDOW_SLACK_MS).lsn

    def _deletable(self, now_ms: int) -> Sequence[SegmentInfo]:
        """Return the expired segments that no group, open transaction or unrelayed effect needs."""
        required_group = self.limits.required_group
        if required_group is not None and required_group not in self._state.groups:
            return ()
        self._committer.observe_time()
        expired = self._expired(now_ms, self._settled(), self._holder(now_ms))
        if held := self._state.producers.first_lsns().values():
            held_lsn = min(held)
            expired = [segment for segment in expired if segment.end.lsn <= held_lsn]
        unrelayed = self._state.outbox.oldest
        return [
            segment
            for segment in expired
            if unrelayed is None or segment.end.lsn < unrelayed.end_lsn
        ]

    def _holder(self, now_ms: int) -> Callable[[SegmentInfo], bool]:
        """Return what tells whether a segment has a job that ended within the retention time.

        A group holds no segment that had expired when the group began. Otherwise, new groups that
        read everything could keep a log for ever. Nor does a dead letter outlast its handling.
        """
        state = self._state
        limits = self.limits
        if not limits.ms or limits.required_group is not None:
            return lambda _: False
        ends = state.ends.since(state.window_at(now_ms, limits.ms).lsn)
        holds = [(ends[name], one.since_ms) for name, one in state.groups.items() if name in ends]
        return lambda segment: any(
            position < segment.end.position and since_ms <= segment.end.ts_ms + self.min_age_ms
            for position, since_ms in holds
        )

    def _expired(
        self, now_ms: int, position: int, is_held: Callable[[SegmentInfo], bool] = lambda _: False
    ) -> Sequence[SegmentInfo]:
        """Return the oldest segments that retention may delete.

        Consumers are assumed to still need the events from `position` on, in delivery order.
        """
        segments = self._log.segments()
        if len(segments) == 1:
            return ()
        return may_delete(
            segments,
            self.limits,
            self._state.times.before(now_ms - self.limits.ms) + self.limits.ms,
            window_lsn=self._window_lsn(now_ms),
            position=position,
            carried_bytes=self._carried_bytes(segments[0].start.lsn),
            old_lsn=self._state.age.older_than(self.limits.ms).lsn,
            deleted_below=self._state.deleted_below,
            is_held=is_held,
        )

    def _carried_bytes(self, start_lsn: int) -> int:
        """Estimate the size of the pending events that were copied out of expired segments."""
        while self._carried and self._carried[0][0] <= start_lsn:
            self._carried.popleft()
        for _, _, offsets in self._carried:
            offsets.keep_all(self._state.timers.pending)
        return int(sum(each * len(offsets) for _, each, offsets in self._carried))

    async def _trim(self, deletable: Sequence[SegmentInfo], now_ms: int) -> None:
        """Delete the `deletable` segments, in the steps that the module's docstring lists."""
        cut = deletable[-1].end
        await read_retrying(lambda: self._state.dedup.endings.slide(self._window_lsn(now_ms)))
        cancelled = self._state.timers.cancelled.between(0, cut.offset)
        cancelled.discard_all(self._state.dedup.endings.below(cut.offset))
        cancelled.add_all(self._state.hidden.unfired)
        # A maximum-size batch grows slightly in a CARRY record.
        largest = self._record_bytes + self._record_bytes // 4
        budget = CarryBudget(min(BYTES_MAX, self._record_bytes // 2), largest, self._spare_bytes())
        prefix = Prefix(self._log, cut.lsn, cancelled, budget)
        try:
            carried = await self._carry_and_keep(prefix, cut, now_ms)
        finally:
            self.shortage = prefix.shortage
        await self._rewrite_received()
        await self._rewrite_producers()
        if self._state.times.corrections:
            await self._write(rewrite_corrections)
        self._check_settings()
        await self._write(
            partial(GroupsProposal, cut, self._settled, self._window_ms, self._record_bytes)
        )
        while self._committer.has_space() and not self._stopping:
            reached = self._state.dedup_expired_lsn
            await self._committer.save_views()
            # Ids must expire while their records exist, which can take several checkpoints.
            if not reached < self._state.dedup_expired_lsn < cut.lsn:
                break
        self._check_settings()
        await self._committer.drop_before(cut.lsn)
        await self._drop_obsolete(prefix)
        nbytes = cut.lsn - deletable[0].start.lsn
        self._counters.dropped_bytes += nbytes
        logger.info(
            "partition %s: %d segments with %d bytes were deleted; the log begins at offset %d;"
            " %d earlier events are still needed and were rewritten at its end",
            self._name,
            len(deletable),
            nbytes,
            cut.offset,
            carried,
        )

    async def _carry_and_keep(self, prefix: Prefix, cut: Point, now_ms: int) -> int:
        """Copy the events that are still needed, and return how many those are.

        A compaction also writes the survivors' positions in KEEP records. If the topic is no longer
        compacted, one last KEEP record says so.
        """
        state = self._state
        survivors = None
        if self.limits.compacts:
            find = partial(compaction.Survivors.find, state, self._events, cut, self.limits)
            survivors = await find(now_ms, stamp_ms=self._stamp_ms, check=self._check_running)
            prefix.keep(survivors.offsets)
        count, nbytes = await self._carry(prefix)
        self._check_settings()
        if survivors is not None:
            if state.deleted_below:  # Survivors outlive their FIRE records.
                await self._write(partial(log_start, state.deleted_below, self._check_running))
            for body in survivors.records(nbytes, self._record_bytes):
                await self._write(partial(keep, body))
        elif state.kept:
            await self._write(partial(keep, Keep(0, 0, ENDED, 0, None, b"")))
        return count

    def _check_running(self) -> None:
        if self._stopping:
            raise Overloaded("the node is shutting down")

    async def _rewrite_received(self) -> None:
        serials = iter(list(self._state.outbox.received.items()))
        while some := dict(islice(serials, self._record_bytes // _SERIAL_BYTES)):
            await self._write(partial(rewrite_received, some))

    async def _rewrite_producers(self) -> None:
        keys = iter(list(self._state.producers.states))
        while some := list(islice(keys, self._record_bytes // _PRODUCER_BYTES)):
            await self._write(partial(rewrite_producers, some))

    def _check_settings(self) -> None:
        """Abort the pass with Conflict if the topic's settings have changed since it began."""
        if self._outdated:
            raise Conflict("the topic's settings have changed during this retention pass")

    async def _carry(self, prefix: Prefix) -> tuple[int, int]:
        """Copy still-needed events from old segments to the log's end; return their count and size."""
        carried = PendingSet()
        nbytes = 0
        had_space = self._committer.has_space()
        steps = prefix.loads()
        while (step := await self._heavy.run(next, steps, _END)) is not _END:
            self._check_running()
            if isinstance(step, Load):
                has_filled = had_space and not self._committer.has_space()
                if has_filled and prefix.copy_bytes - nbytes > self._spare_bytes():
                    raise Overloaded(
                        "the disk filled up while copying still-needed events out of old segments"
                    )
                await self._write(partial(CarryProposal, step))
                carried.add_many(step.offsets)
                nbytes += step.nbytes
            await trio.sleep(0 if self.limits.compacts else _PAUSE_S)
        count = len(carried)
        if count:
            self._carried.append((self._log.end_lsn, nbytes / count, carried))
        return count, nbytes

    def _spare_bytes(self) -> int:
        """Return the disk space available for copying events out of expired segments, in bytes."""
        return max(self._room(emergency=False), int(self._room(emergency=True) * self._share))

    @property
    def _share(self) -> float:
        """The share of a full disk's reserve that copies may take. The deletion gives it back.

        The rest lets due events fire meanwhile, and takes a compaction's KEEP records.
        """
        return 1 / 2 if self.limits.compacts else 7 / 8

    def _room(self, *, emergency: bool) -> int:
        log = self._log
        return log.spendable(emergency=emergency) + max(0, log.reserved_lsn - log.end_lsn)

    async def _write(self, proposal: Callable[[Outcome], Proposal]) -> None:
        """Submit a proposal and wait until it is committed."""
        future = Future[ChronosError | None]()
        self._committer.submit(proposal(future.set))
        error = await future.get()
        if error is not None:
            raise error

    async def _drop_obsolete(self, prefix: Prefix) -> None:
        """Forget the cancelled offsets and index entries that belong to deleted segments.

        Call this only after the deletion, because consumers need the entries for as long as the
        segments exist. Entries left behind by a crash or a full disk are harmless.
        """
        # Match the views that a rebuild from the remaining log would give.
        self._state.timers.forget_cancelled(prefix.cancels, self._log.start_lsn)
        if self._committer.has_space():
            await self._threads.run(self._state.carried.forget, prefix.carries)


def _leading(segments: Sequence[SegmentInfo], nbytes: int) -> Sequence[SegmentInfo]:
    """Return the leading segments that fit into `nbytes`, and at least one."""
    limit = segments[0].start.lsn + nbytes
    return [s for i, s in enumerate(segments) if i == 0 or s.end.lsn <= limit]
