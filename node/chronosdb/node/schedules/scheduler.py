"""The scheduler, which publishes each occurrence of a recurring schedule exactly once.

The scheduler works in rounds. A round publishes the events due in the next few seconds (LEAD_MS)
and waits until they are durable. It then records each schedule's progress in the metadata.

After a crash between those steps, the events are published again and deduplicated by id. A long
outage could outlast the deduplication window. So the scheduler looks the ids up as soon as a
partition opens, before the partition discards old ids.

In a cluster, one node runs the rounds (see `leadership.py`) and sends the events to the partition
leaders.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import timeout_error
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.fanout import RESPONSE_TIMEOUT_MS, Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST, PublishOccurrence
from chronosdb.node.runtime.clock import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.future import Future
from chronosdb.node.schedules.leadership import SchedulerLeadership
from chronosdb.node.schedules.schedule import LEAD_MS, Plan
from chronosdb.raft import AdvanceSchedules, ScheduleInfo
from chronosdb.raft.limits import SCHEDULE_MARKS_MAX
from chronosdb.wal import WalError
from chronosdb.wire import EventBatch, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, ChronosError, Conflict, InvalidArgument, Overloaded

logger = logging.getLogger(__name__)

#: Approximate limit per round, so that a large backlog is published in pieces.
_ROUND_BYTES: Final = 16 * 1024 * 1024
#: Delay after a failed round.
_RETRY_MS: Final = 1_000

#: How far the scheduler's clock may have been ahead of the partition leader's.
_SKEW_MS: Final = 60_000

#: None means that another node stored the event.
_Outcome = Placement | ChronosError | None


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
        #: Held during a round and during a schedule change, so a change finds each event either
        #: stored, where it can be cancelled, or not published yet.
        self.changing = trio.Lock()
        #: By name. Invariant: after `refresh`, exactly the runnable schedules that are not paused.
        self._plans: dict[str, Plan] = {}
        #: The metadata from which `_plans` was built.
        self._seen: Mapping[str, ScheduleInfo] = {}
        #: Generations that this version cannot run; each is logged once.
        self._unsupported: set[int] = set()
        #: Event id to (mark, occurrence), for stored events that the metadata does not record as
        #: done: they predate the partition's opening, or another partition blocks progress.
        #: `refresh` removes the recorded ones.
        self._stored: dict[bytes, tuple[str, int]] = {}
        #: Outstanding local publishes by event id; they are not repeated.
        self._in_flight: dict[bytes, Future[_Outcome]] = {}
        #: Called with the old generation and its end time when any node replaces a schedule.
        self.on_replaced: Callable[[ScheduleInfo, int], None] = lambda _info, _since_ms: None
        #: Awaited when this node gains leadership, before it publishes anything.
        self.on_elected: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        #: Whether a schedule's owner may still publish. Pausing a revoked one can take a while.
        self.is_allowed: Callable[[ScheduleInfo], bool] = lambda _info: True
        #: Start time of the leadership for which `on_elected` has run.
        self._elected_s = -1.0
        self._was_leader = False
        self._wake = Signal()
        self._stopping = False
        fanout.serve(PublishOccurrence, self._serve)

    async def run(self) -> None:
        """Publish events whenever this node is the active scheduler, until stopped."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._leadership.follow, self._wake_if_changed)
            while not self._stopping:
                again_ms = None
                async with self.changing:
                    await self._load_plans()
                    if self._leadership.is_leader:
                        again_ms = await self._round(self._env.clock.now_ms())
                await self._env.clock.wait(self._wake, again_ms)
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def change(self) -> AsyncIterator[None]:
        """Pause the scheduler during the `with` block, so that a schedule can be changed safely.

        On entry, the metadata is up to date and no node is publishing schedule events.

        Raises:
            Overloaded: another node is the active scheduler.
            ChronosError: this node cannot catch up with the metadata.
        """
        await self._leadership.wait_exclusive()  # Before locking, so that rounds continue.
        async with self.changing:
            await self._leadership.catch_up()
            await self._leadership.wait_exclusive()
            if not self._leadership.is_leader:
                raise Overloaded("this node is no longer the Raft leader; try again")
            yield

    async def publish_overdue(self, name: str, now_ms: int) -> None:
        """Publish a schedule's overdue occurrences, which pausing or replacing it would lose.

        Call this only inside the `Scheduler.change` context manager.

        Raises:
            ChronosError: publishing or recording progress failed.
        """
        while True:
            self.refresh()
            plan = self._plans.get(name)
            if plan is None or plan.next_ms is None or plan.next_ms > now_ms:
                return
            if not self.is_allowed(plan.info):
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
        if topic is None or not (partition.committer.end_offset and view.schedules):
            return
        now_ms = await _last_published_ms(partition, self._env.clock.now_ms())
        await self._load_plans()
        for plan in list(self._plans.values()):
            if plan.info.topic != partition.id.topic or not plan.is_near(now_ms):
                continue
            await trio.lowlevel.checkpoint()
            occurrences = {plan.message_id(o): o for o in plan.wanted(now_ms).occurrences}
            here = [
                i
                for i in occurrences
                if plan.partition_of(i, topic.partitions) == partition.id.partition
            ]
            offsets = partition.state.dedup.find(here) or [None] * len(here)
            for message_id, offset in zip(here, offsets, strict=True):
                if offset is not None:
                    self._stored[message_id] = (plan.mark, occurrences[message_id])

    async def _round(self, now_ms: int) -> int | None:
        """Publish the upcoming occurrences; return when the scheduler must next run, if ever."""
        ready, since_s = self._ready(now_ms), self._leadership.since_s
        if ready or since_s != self._elected_s:
            try:
                await self._leadership.catch_up()
                if since_s != self._elected_s:
                    self.refresh()
                    await self.on_elected()
                    self._elected_s = since_s
            except ChronosError as error:
                logger.info("cannot publish schedule occurrences, will retry: %s", error)
                return now_ms + _RETRY_MS
            ready = self._ready(now_ms)
        refused = await self._publish_and_record(ready, now_ms)
        if refused is not None and not self._stopping:
            logger.warning("cannot publish schedule occurrences, will retry: %s", refused)
            return now_ms + _RETRY_MS
        upcoming = [plan.next_ms for plan in self._plans.values() if plan.next_ms is not None]
        # Wake halfway through the lead time, so that nearby occurrences share a round.
        return min(upcoming) - LEAD_MS // 2 if upcoming else None

    async def _publish_and_record(self, ready: list[Plan], now_ms: int) -> ChronosError | None:
        """Publish the schedules' upcoming events and record their progress; return any error."""
        jobs = await self._start_publishes(ready, now_ms)
        await self._wait_for_replies(jobs)
        refused = await self._record_progress([job for job in jobs if await job.stored()])
        for job in jobs:
            refused = refused or job.error
            if job.recorded:
                job.plan.next_ms = job.following
                job.plan.stored.clear()
            else:  # A later scheduler may resend these after their ids have expired.
                for occurrence in job.plan.stored:
                    self._remember(job.plan.message_id(occurrence))
        return refused

    async def _wait_for_replies(self, jobs: list[_Job]) -> None:
        """Wait, with a timeout, for local partitions to confirm the published schedule events."""
        replies = {
            job.plan.message_id(occurrence): reply
            for job in jobs
            for occurrence, reply in job.replies.items()
        }
        with trio.move_on_after(RESPONSE_TIMEOUT_MS / 1000):
            for reply in replies.values():
                await reply.get()
        outstanding = self._in_flight | replies
        self._in_flight = {i: reply for i, reply in outstanding.items() if not reply.is_set}

    def _ready(self, now_ms: int) -> list[Plan]:
        """Return the schedules that have occurrences to publish now, earliest first."""
        ready = [plan for plan in self.refresh() if plan.is_near(now_ms)]
        return sorted(ready, key=lambda plan: plan.next_ms or 0)

    async def _start_publishes(self, ready: list[Plan], now_ms: int) -> list[_Job]:
        """Start publishing the given schedules' events, up to the byte limit per scheduler pass."""
        jobs: list[_Job] = []
        budget = _ROUND_BYTES
        async with trio.open_nursery() as nursery:
            for plan in ready:
                job = _Job(plan, now_ms)
                with suppress(ChronosError):  # `_publish` reports the failure.
                    await self._broker.ensure_open(plan.info.topic)
                self._publish(job, nursery)
                jobs.append(job)
                budget -= job.nbytes
                if budget < 0:
                    break
                await trio.lowlevel.checkpoint()
        return jobs

    def _publish(self, job: _Job, nursery: trio.Nursery) -> None:
        """Queue one schedule's upcoming events for publishing, skipping those already stored."""
        try:
            plan, topic = job.plan, self._broker.topic(job.plan.info.topic)
        except ChronosError as error:
            job.error = error
            return
        if not self.is_allowed(plan.info):
            job.error = AuthError(f"the owner of schedule {plan.info.name!r} may no longer publish")
            return
        for occurrence in job.occurrences:
            if occurrence in plan.stored:
                continue
            if not self._leadership.is_leader:
                job.error = Overloaded("this node is no longer the Raft leader")
                return
            message_id = plan.message_id(occurrence)
            index = plan.partition_of(message_id, topic.partitions)
            if message_id in self._in_flight:
                job.replies[occurrence] = self._in_flight[message_id]
            elif message_id not in self._stored and index not in job.refusing:
                batch = EventBatch(encode_batch([plan.row(occurrence)]))
                self._publish_one(job, occurrence, index, batch, nursery)

    def _publish_one(
        self, job: _Job, occurrence: int, index: int, batch: EventBatch, nursery: trio.Nursery
    ) -> None:
        topic, reply = job.plan.info.topic, Future[_Outcome]()
        try:
            partition = self._broker.router.here(topic, index)
            if partition is not None:
                self._broker.router.publish_here(partition, batch, reply.set)
            else:
                message = PublishOccurrence(topic, index, batch.blob)
                nursery.start_soon(self._publish_remote, job, message, reply)
        except ChronosError as error:
            job.refuse(index, error)
        else:
            job.replies[occurrence] = reply
            job.nbytes += len(batch.blob)

    async def _publish_remote(
        self, job: _Job, message: PublishOccurrence, reply: Future[_Outcome]
    ) -> None:
        """Send a schedule's event to a partition led by another node; put the result in `reply`.

        Fails without sending if the partition has already rejected an event of the same batch.
        """
        if message.partition in job.refusing:
            reply.set(job.error)
            return
        try:
            await self._broker.router.request(message.topic, message.partition, message, m.Done)
        except Conflict as error:
            reply.set(error)
        except ChronosError as error:
            job.refuse(message.partition, error)
            reply.set(error)
        else:
            reply.set(None)

    async def _serve(self, peer: str, message: PublishOccurrence) -> m.Done:
        """Store a schedule event sent by a peer. Reject it unless that peer is the Raft leader."""
        if peer != self._metadata.leader:
            raise Overloaded(
                f"rejected a schedule event from node {peer}, which is not the known Raft leader"
            )
        batch = EventBatch(message.batch)
        batch.check_limits()
        if batch.message_id(0) not in self._stored:
            partition = self._broker.partition(message.topic, message.partition)
            await self._broker.router.published(partition, batch)
            self._remember(batch.message_id(0))
        return m.Done(NO_REQUEST)

    def _remember(self, message_id: bytes) -> None:
        """Note that a schedule's event is stored, so that a retry does not publish it again."""
        mark, _, occurrence = message_id.decode().rpartition("/")
        self._stored[message_id] = (mark, int(occurrence))

    def _wake_if_changed(self) -> None:
        """Wake the scheduler if its leadership or the schedules have changed."""
        schedules = self._metadata.view.schedules
        if self._leadership.is_leader is not self._was_leader or schedules is not self._seen:
            self._was_leader = self._leadership.is_leader
            self._wake.set()

    async def _record_progress(self, jobs: list[_Job]) -> ChronosError | None:
        """Record the schedules' progress in the metadata; return the error if that fails."""
        for start in range(0, len(jobs), SCHEDULE_MARKS_MAX):
            chunk = jobs[start : start + SCHEDULE_MARKS_MAX]
            marks = {job.plan.mark: job.occurrences[-1] for job in chunk if job.occurrences}
            try:
                if marks:
                    await self._metadata.change(AdvanceSchedules(marks))
            except ChronosError as error:
                return error
            for job in chunk:
                job.recorded = True
        return None

    async def _load_plans(self) -> None:
        """Parse new schedules, yielding to the event loop after each so as not to stall it."""
        if self._metadata.view.schedules is not self._seen:
            for name in self._metadata.view.schedules:
                info, known = self._metadata.view.schedules.get(name), self._plans.get(name)
                if info is None or info.paused:
                    continue
                if known is None or known.info.generation != info.generation:
                    if (plan := self._plan(info)) is not None:
                        self._plans[name] = plan
                    await trio.lowlevel.checkpoint()
            self.refresh()

    def refresh(self) -> list[Plan]:
        """Reload the schedules from the metadata and return those that are not paused."""
        schedules = self._metadata.view.schedules
        if schedules is not self._seen:
            for name, before in self._seen.items():
                info = schedules.get(name)
                if info is not None and info.generation != before.generation:
                    was_put = info.put_ms != before.put_ms
                    self.on_replaced(before, info.put_ms if was_put else info.done_ms)
            active = (info for info in schedules.values() if not info.paused)
            plans = ((info.name, self._plan(info)) for info in active)
            self._plans = {name: plan for name, plan in plans if plan is not None}
            self._seen = schedules
            self._stored = {
                i: made for i, made in self._stored.items() if self._is_unrecorded(*made)
            }
        return list(self._plans.values())

    def _is_unrecorded(self, mark: str, occurrence: int) -> bool:
        """Return whether the metadata does not yet record this schedule occurrence as published."""
        plan = self._plans.get(mark.rpartition("/")[0])
        return plan is not None and plan.mark == mark and plan.info.done_ms < occurrence

    def _plan(self, info: ScheduleInfo) -> Plan | None:
        known = self._plans.get(info.name)
        if known is not None and known.info.generation == info.generation:
            known.info = info
            return known
        try:
            return Plan.of(info)
        except InvalidArgument as error:
            if info.generation not in self._unsupported:
                self._unsupported.add(info.generation)
                logger.warning("schedule %s cannot run: %s", info.name, error)
            return None


async def _last_published_ms(partition: Partition, now_ms: int) -> int:
    """Return an upper bound on the time at which the partition's last event was published.

    The scheduler looks for already published events only up to about this time. Searching up to the
    present could block the node for minutes after a long outage.
    """
    try:
        last = await partition.events.one(partition.committer.end_offset - 1)
    except WalError:
        return now_ms
    return min(now_ms, last.stored.published_at(last.start) + _SKEW_MS)


class _Job:
    """The occurrences of one schedule that are being published, and the result for each."""

    def __init__(self, plan: Plan, now_ms: int) -> None:
        self.plan = plan
        self.occurrences, self.following = plan.wanted(now_ms)
        #: By occurrence.
        self.replies: dict[int, Future[_Outcome]] = {}
        self.nbytes = 0
        self.error: ChronosError | None = None
        #: Partitions that rejected a publish; their later events wait, to keep the order.
        self.refusing: set[int] = set()
        #: Whether the metadata has recorded this progress.
        self.recorded = False

    async def stored(self) -> bool:
        """Collect the publish results; return True if none of the events needs a retry."""
        for occurrence, reply in self.replies.items():
            outcome = await reply.get() if reply.is_set else timeout_error()
            if isinstance(outcome, Conflict):
                # Another event has this id, so a retry could never succeed.
                logger.error("schedule %s skips an occurrence: %s", self.plan.info.name, outcome)
            elif isinstance(outcome, ChronosError):
                self.error = outcome
                continue
            self.plan.stored.add(occurrence)
        return self.error is None

    def refuse(self, index: int, error: ChronosError) -> None:
        """Remember that partition `index` rejected an event, so that this batch sends it no more."""
        self.refusing.add(index)
        self.error = error
