"""The scheduler, which publishes each occurrence of a recurring schedule exactly once.

The scheduler works in rounds. A round publishes the events due in the next few seconds (LEAD_MS)
and waits until they are durable. It then records each schedule's progress in the metadata.

After a crash between those steps, the events are published again and deduplicated by id. A long
outage could outlast the deduplication window. So the scheduler looks the ids up as soon as a
partition opens, before the partition discards old ids.

In a cluster, one node runs the rounds (see `leadership.py`) and sends the events to the partition
leaders.
"""

import logging
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.concurrency.locks import KeyedLock
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.disk.loop_reads import read_retrying
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.schedules.agenda import STEP, ScheduleHeap
from chronosdb.node.schedules.leadership import SchedulerLeadership
from chronosdb.node.schedules.overdue import OverduePlan
from chronosdb.node.schedules.overlap import Overlaps
from chronosdb.node.schedules.rewinding import rewind
from chronosdb.node.schedules.schedule import Plan, row_bytes
from chronosdb.node.schedules.sender import OccurrenceSender
from chronosdb.raft import AdvanceSchedules, ScheduleInfo
from chronosdb.raft.limits import SCHEDULE_MARKS_MAX
from chronosdb.wal import WalError
from chronosdb.wire import Row
from chronosdb.wire.errors import AuthError, ChronosError, Overloaded

logger = logging.getLogger(__name__)

#: Approximate limit per round, so that a large backlog is published in pieces.
_ROUND_BYTES: Final = 16 * 1024 * 1024
#: Delay after a failed round.
_RETRY_MS: Final = 1_000

#: How far the scheduler's clock may have been ahead of the partition leader's.
_SKEW_MS: Final = 60_000


@dataclass(slots=True)
class _Job:
    """The occurrences of one schedule that a round publishes, and the next one after them."""

    plan: Plan
    occurrences: list[int]
    following: int | None
    #: Occurrences up to this one count as done, even without an event.
    skipped: int = 0

    @property
    def done_ms(self) -> int:
        """The progress to record once the occurrences are stored, or 0 if there is none."""
        return max(self.skipped, self.plan.passed_ms(self.following), *self.occurrences[-1:])


class Scheduler:
    """Publishes the events of all schedules while this node holds scheduler leadership."""

    def __init__(
        self,
        env: Environment,
        metadata: Metadata,
        broker: Broker,
        leadership: SchedulerLeadership,
        fanout: Fanout,
    ) -> None:
        self._env = env
        self._metadata = metadata
        self._broker = broker
        self._leadership = leadership
        #: Held during a round, which new changes wait for. Rounds and changes never overlap, so
        #: a change finds each event either stored, where it can be cancelled, or not published yet.
        self.changing = trio.Lock()
        #: The number of changes in progress. Those of different schedules share Raft commits.
        self._changes = 0
        self._change_ended = Signal()
        self._names = KeyedLock[str]()
        self._agenda = ScheduleHeap(metadata, self._changed)
        self._sender = OccurrenceSender(metadata, broker, leadership, fanout)
        self.overlaps = Overlaps(env, metadata, broker)
        #: Brings the scheduler up to date with the metadata.
        self.refresh = self._agenda.refresh
        #: Called with the old generation and its end time when any node replaces a schedule.
        self.on_replaced: Callable[[ScheduleInfo, int], None] = lambda _info, _since_ms: None
        #: Awaited when this node gains leadership, before it publishes anything.
        self.on_elected: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        #: Whether a schedule's owner may still publish. Pausing a revoked one can take a while.
        self.is_allowed: Callable[[ScheduleInfo], bool] = lambda _info: True
        #: Start time of the leadership for which `on_elected` has run.
        self._elected_s = -1.0
        #: The `_occasion` on which progress was last compared with the time.
        self._rewound_for: int | None = None
        self._was_leader = False
        self._woken_for = metadata.view.schedules
        self._wake = Signal()
        self._stopping = False

    async def run(self) -> None:
        """Publish events whenever this node is the active scheduler, until stopped."""
        self._env.clock.on_step.append(self.wake)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._leadership.follow, self._wake_if_changed)
            while not self._stopping:
                await self.refresh()
                again_ms = await self._round() if self._leadership.is_leader else None
                await self._env.clock.wait(self._wake, again_ms)
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def change(self, name: str) -> AsyncIterator[None]:
        """Pause the scheduler during the `with` block, so that a schedule can be changed safely.

        On entry, the metadata is up to date and no node is publishing the schedule's events.

        Raises:
            Overloaded: another node is the active scheduler.
            ChronosError: this node cannot catch up with the metadata.
        """
        await self._leadership.wait_exclusive()  # Before locking, so that rounds continue.
        async with self._names.exclusive(name):
            # Taking a free lock would admit one change per turn of the event loop.
            async with self.changing if self.changing.locked() else nullcontext():
                self._changes += 1
            try:
                await self._leadership.catch_up()
                await self._leadership.wait_exclusive()
                await self.refresh()
                if not self._leadership.is_leader:
                    raise Overloaded("this node is no longer the Raft leader; try again")
                yield
            finally:
                self._changes -= 1
                self._change_ended.set()

    async def publish_overdue(self, name: str, now_ms: int) -> None:
        """Publish a schedule's overdue occurrences, which pausing or replacing it would lose.

        Call this only inside the `Scheduler.change` context manager.

        Raises:
            ChronosError: publishing or recording progress failed.
        """
        while True:
            await self.refresh()
            plan = self._agenda.plan(name, now_ms)
            if plan is None or not self.is_allowed(plan.info):
                return
            refused = await self._publish_and_record([plan], now_ms)
            if refused is not None:
                raise refused

    def stop(self) -> None:
        """Ask the scheduler's main loop to exit."""
        self._stopping = True
        self._wake.set()

    def wake(self) -> None:
        """Wake the scheduler's main loop because a schedule has changed."""
        self._wake.set()

    async def load_occurrences(self, partition: Partition) -> None:
        """Note which schedule events a newly opened partition stores, to avoid publishing twice.

        Call this before the first write to the partition. The events are found by id in the
        deduplication index, and a write can evict old ids from that index.
        """
        view = self._metadata.view
        topic = view.topics.get(partition.id.topic)
        # A missing topic was just deleted, and the partition will be too.
        if topic is None or not (partition.end_offset and view.schedules):
            return
        now_ms = await _last_published_ms(partition, self._env.clock.now_ms())
        plans = [p for p in await self._agenda.near(now_ms) if p.info.topic == topic.name]
        for number, job in enumerate(await _jobs(plans, now_ms), 1):
            here = [
                i
                for i in map(job.plan.message_id, job.occurrences)
                if job.plan.partition_of(i, topic.partitions) == partition.id.partition
            ]
            dedup = partition.history().state.dedup
            offsets = await read_retrying(dedup.find, here) or [None] * len(here)
            for message_id, offset in zip(here, offsets, strict=True):
                if offset is not None:
                    self._sender.remember(message_id)
            if number % STEP == 0 or len(here) > STEP:
                await trio.lowlevel.checkpoint()

    async def _round(self) -> int | None:
        """Publish the upcoming occurrences; return when the scheduler must next run, if ever."""
        since_s = self._leadership.since_s
        clock = self._env.clock
        occasion = self._occasion()
        is_routine = since_s == self._elected_s and occasion == self._rewound_for
        if is_routine and not await self._agenda.near(clock.now_ms()):
            return self._agenda.wake_ms()
        async with self.changing:
            while self._changes:
                await self._change_ended.wait()
            now_ms = clock.now_ms()
            try:
                await self._leadership.catch_up()
                if not is_routine:
                    await rewind(clock, self._metadata)
                    self._rewound_for = occasion
                if since_s != self._elected_s:
                    await self.refresh()
                    await self.on_elected()
                    self._elected_s = since_s
            except ChronosError as error:
                logger.info("cannot publish schedule occurrences, will retry: %s", error)
                return now_ms + _RETRY_MS
            refused = await self._publish_and_record(await self._agenda.near(now_ms), now_ms)
        if refused is not None and not self._stopping:
            logger.warning("cannot publish schedule occurrences, will retry: %s", refused)
            return now_ms + _RETRY_MS
        return self._agenda.wake_ms()

    async def _publish_and_record(self, ready: list[Plan], now_ms: int) -> ChronosError | None:
        """Publish the schedules' upcoming events and record their progress; return any error."""
        allowed = list[Plan]()
        revoked = list[_Job]()
        errors = list[ChronosError]()
        for plan in ready:
            if self.is_allowed(plan.info):
                allowed.append(plan)
            elif isinstance(plan, OverduePlan):
                text = "schedule %s drops its overdue runs: their owner may no longer publish"
                logger.warning(text, plan.info.name)
                revoked.append(_Job(plan, [], None))
            elif not errors:
                name = plan.info.name
                errors.append(AuthError(f"the owner of schedule {name!r} may no longer publish"))
        jobs = revoked + await _jobs(allowed, now_ms, _ROUND_BYTES)
        jobs = await self._without_overlaps(jobs, errors)
        errors += await self._publish(jobs)
        errors += await self._record_progress([job for job in jobs if self._is_stored(job)])
        return next(iter(errors), None)

    async def _without_overlaps(self, jobs: list[_Job], errors: list[ChronosError]) -> list[_Job]:
        """Leave at most one run to each schedule that forbids overlaps. Drop undecided jobs."""
        single = {job.plan: job for job in jobs if job.plan.spec.skip_overlap and job.occurrences}
        for plan, job in single.items():
            # Of several missed occurrences the latest runs, unless another was begun before.
            begun = [o for o in job.occurrences if plan.message_id(o).decode() == plan.info.run_id]
            if missed := len(job.occurrences) - 1:
                logger.info("schedule %s skips %d missed occurrences", plan.info.name, missed)
            job.skipped = job.occurrences[-1]
            job.occurrences = begun or job.occurrences[-1:]
        runs = {plan: plan.message_id(job.occurrences[0]) for plan, job in single.items()}
        refused = await self.overlaps.admit(runs) if runs else {}
        for plan, why in refused.items():
            if isinstance(why, ChronosError):
                errors.append(why)
            else:
                logger.info("schedule %s skips an occurrence: %s", plan.info.name, why)
                single[plan].occurrences = []
        return [job for job in jobs if not isinstance(refused.get(job.plan), ChronosError)]

    async def _publish(self, jobs: list[_Job]) -> list[ChronosError]:
        """Store the jobs' events, in all partitions at once, and return the errors."""
        errors: list[ChronosError] = []
        rows = defaultdict[tuple[str, int], list[Row]](list)
        for number, job in enumerate(jobs, 1):
            try:
                topic = self._broker.topic(job.plan.info.topic)
            except ChronosError as error:
                errors.append(error)
                continue
            for row in map(job.plan.row, job.occurrences):
                if not self._sender.is_stored(row.message_id):
                    index = job.plan.partition_of(row.message_id, topic.partitions)
                    rows[topic.name, index].append(row)
            if number % STEP == 0 or len(job.occurrences) > STEP:
                await trio.lowlevel.checkpoint()

        async def send(topic: str, index: int) -> None:
            with suppress(ChronosError):  # Sending reports the failure.
                await self._broker.ensure_open(topic, index)
            try:
                await self._sender.send(topic, index, rows[topic, index])
            except ChronosError as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for place in rows:
                nursery.start_soon(send, *place)
        return errors

    def _is_stored(self, job: _Job) -> bool:
        return all(map(self._sender.is_stored, map(job.plan.message_id, job.occurrences)))

    async def _record_progress(self, jobs: list[_Job]) -> list[ChronosError]:
        """Record the schedules' progress in the metadata, and return the error if that fails."""
        for start in range(0, len(jobs), SCHEDULE_MARKS_MAX):
            chunk = jobs[start : start + SCHEDULE_MARKS_MAX]
            done = ((job.plan.mark, job.done_ms) for job in chunk)
            marks = {mark: done_ms for mark, done_ms in done if done_ms}
            try:
                if marks:
                    await self._metadata.change(AdvanceSchedules(marks))
            except ChronosError as error:
                return [error]
            for job in chunk:
                self._agenda.advance(job.plan, job.following)
        return []

    def _occasion(self) -> int:
        """Return a value that changes whenever schedules may have to be rewound."""
        keeper = self._env.clock.keeper
        return keeper.changes if keeper else 0

    def _wake_if_changed(self) -> None:
        """Wake the scheduler if its leadership, the schedules or the clock have changed."""
        if self._leadership.is_leader and self._rewound_for not in {None, self._occasion()}:
            self._wake.set()
        schedules = self._metadata.view.schedules
        if self._leadership.is_leader is not self._was_leader or schedules is not self._woken_for:
            self._was_leader = self._leadership.is_leader
            self._woken_for = schedules
            self._wake.set()

    def _changed(self, before: ScheduleInfo | None, info: ScheduleInfo | None) -> None:
        if before is not None:
            self._sender.forget(before.name, info)
            if info is not None and info.generation != before.generation:
                was_put = info.put_ms != before.put_ms
                self.on_replaced(before, info.put_ms if was_put else info.done_ms)


async def _jobs(plans: list[Plan], now_ms: int, budget: float = math.inf) -> list[_Job]:
    """Find the schedules' occurrences to publish now, up to about `budget` bytes."""
    jobs = list[_Job]()
    examined = 0
    for plan in plans:
        jobs.append(job := _Job(plan, *plan.wanted(now_ms)))
        budget -= len(job.occurrences) * row_bytes(plan.spec.payload, plan.spec.meta)
        if budget < 0:
            break
        if (examined := examined + 1 + len(job.occurrences)) >= STEP:
            examined = 0
            await trio.lowlevel.checkpoint()
    return jobs


async def _last_published_ms(partition: Partition, now_ms: int) -> int:
    """Return an upper bound on the time at which the partition's last event was published.

    The scheduler looks for already published events only up to about this time. Searching up to the
    present could block the node for minutes after a long outage.
    """
    try:
        last = await partition.events.one(partition.end_offset - 1)
    except WalError:
        return now_ms
    return min(now_ms, last.stored.published_at(last.start) + _SKEW_MS)
