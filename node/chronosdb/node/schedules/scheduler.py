"""The scheduler: makes ordinary events of recurring schedules, each occurrence exactly once.

A round publishes what occurs within the next LEAD_MS, waits until that is on disk, and then notes in the
metadata how far each schedule has got. A crash in between repeats the publish, and the ids make the
repetition a duplicate. A node that was down for longer than the dedup window would not know those ids
any more: so `recall` looks for them when a partition has been opened, before its window moves. In a
cluster the node whose turn it is (`leadership.py`) does all this, and the leaders of the partitions publish for it.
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
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, Overloaded

logger = logging.getLogger(__name__)

#: One round publishes about so much, so that a great backlog goes in pieces.
_ROUND_BYTES: Final = 16 * 1024 * 1024
#: After a round in which something was refused.
_RETRY_MS: Final = 1_000

#: By so much the clock of whoever made an event may have been ahead of its partition's leader's.
_SKEW_MS: Final = 60_000

#: None: another node has published it.
_Outcome = Placement | ChronosError | None


class Scheduler:
    """Carries out the schedules: a node alone all of them, of a cluster one node at a time."""

    def __init__(
        self,
        env: Environment,
        metadata: Metadata,
        broker: Broker,
        turn: SchedulerLeadership,
        fanout: Fanout,
    ) -> None:
        self._env = env
        self._metadata = metadata
        self._broker = broker
        self._turn = turn
        #: Held during a round and during a change of a schedule: whoever changes one finds each of its
        #: events either in the log, where it can be cancelled, or not made yet.
        self.changing = trio.Lock()
        #: By name. Invariant: after `refresh`, those of the metadata that are not paused.
        self._plans: dict[str, Plan] = {}
        #: The metadata's schedules that `_plans` was made of.
        self._seen: Mapping[str, ScheduleInfo] = {}
        #: Generations that this version cannot carry out: said once.
        self._unfit: set[int] = set()
        #: Events that are in partitions already and were not noted: made before their partition was opened
        #: here, or beside one that takes nothing. By id: of which generation and occurrence. Invariant:
        #: after `refresh`, only such as are not noted yet.
        self._made: dict[bytes, tuple[str, int]] = {}
        #: Of partitions led here that have not answered yet, by event: they are not asked again.
        self._unanswered: dict[bytes, Future[_Outcome]] = {}
        #: Told of each schedule that was changed, by whichever node: as it was, and since when it is not.
        self.on_replaced: Callable[[ScheduleInfo, int], None] = lambda _info, _since_ms: None
        #: Done when it becomes this node's turn, before it makes anything.
        self.on_turn: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        #: The beginning of the turn for which that was done.
        self._begun_s = -1.0
        self._was_mine = False
        self._wake = Signal()
        self._stopping = False
        fanout.serve(PublishOccurrence, self._serve)

    async def run(self) -> None:
        """Make events until stopped, whenever it is this node's turn."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._turn.follow, self._noticed)
            while not self._stopping:
                again_ms = None
                async with self.changing:
                    await self._look()
                    if self._turn.is_mine:
                        again_ms = await self._round(self._env.clock.now_ms())
                await self._env.clock.wait(self._wake, again_ms)
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def change(self) -> AsyncIterator[None]:
        """While the block runs nobody makes events, and this node knows of all changes before.

        Raises:
            Overloaded: it is another node's turn.
            ChronosError: this node cannot know of all changes now.
        """
        await self._turn.unrivalled()  # Before the lock: rounds go on meanwhile.
        async with self.changing:
            await self._turn.up_to_date()
            await self._turn.unrivalled()
            if not self._turn.is_mine:
                raise Overloaded("another node leads the metadata now; try again")
            yield

    async def make_overdue(self, name: str, now_ms: int) -> None:
        """Make what a schedule should have made by `now_ms`; for use inside `change`.

        A generation that ends then takes with it what it has not made: that must lie behind it.

        Raises:
            ChronosError: some of it was refused, or could not be noted.
        """
        while True:
            self.refresh()
            plan = self._plans.get(name)
            if plan is None or plan.next_ms is None or plan.next_ms > now_ms:
                return
            refused = await self._make([plan], now_ms)
            if refused is not None:
                raise refused

    def stop(self) -> None:
        """Let `run` return."""
        self._stopping = True
        self._wake.set()

    def wake(self) -> None:
        """A schedule has changed."""
        self._wake.set()

    async def recall(self, partition: Partition) -> None:
        """Remember which events that are about to be made are in this partition already.

        To be called before the partition commits anything: until then the dedup window is where it was
        when the node went down.
        """
        view = self._metadata.view
        topic = view.topics.get(partition.id.topic)
        # Without a topic it was just deleted, and so will be the partition.
        if topic is None or not (partition.committer.end_offset and view.schedules):
            return
        now_ms = await _last_made_ms(partition, self._env.clock.now_ms())
        await self._look()
        for plan in list(self._plans.values()):
            if plan.info.topic != partition.id.topic or not plan.is_near(now_ms):
                continue
            await trio.lowlevel.checkpoint()
            occurrences = {plan.message_id(o): o for o in plan.wanted(now_ms).occurrences}
            here = [
                i for i in occurrences if plan.place(i, topic.partitions) == partition.id.partition
            ]
            offsets = partition.state.dedup.find(here) or [None] * len(here)
            for message_id, offset in zip(here, offsets, strict=True):
                if offset is not None:
                    self._made[message_id] = (plan.mark, occurrences[message_id])

    async def _round(self, now_ms: int) -> int | None:
        """Make the events whose time has nearly come; returns when there is more to do."""
        ready, begun_s = self._ready(now_ms), self._turn.begun_s
        if ready or begun_s != self._begun_s:
            try:
                await self._turn.up_to_date()
                if begun_s != self._begun_s:
                    self.refresh()
                    await self.on_turn()
                    self._begun_s = begun_s
            except ChronosError as error:
                logger.info("schedules wait: %s", error)
                return now_ms + _RETRY_MS
            ready = self._ready(now_ms)
        refused = await self._make(ready, now_ms)
        if refused is not None and not self._stopping:
            logger.warning("schedules wait: %s", refused)
            return now_ms + _RETRY_MS
        coming = [plan.next_ms for plan in self._plans.values() if plan.next_ms is not None]
        # Half-way into the lead, so that what occurs in one stretch is made in one round.
        return min(coming) - LEAD_MS // 2 if coming else None

    async def _make(self, ready: list[Plan], now_ms: int) -> ChronosError | None:
        """Make the events of these plans, as many as one round takes; the error if some were refused."""
        shares = await self._published(ready, now_ms)
        await self._answered(shares)
        refused = await self._note([share for share in shares if await share.stored()])
        for share in shares:
            refused = refused or share.error
            if share.noted:
                share.plan.next_ms = share.following
                share.plan.stored.clear()
            else:  # Another node may go on, and ask this one for them when their ids are forgotten.
                for occurrence in share.plan.stored:
                    self._remember(share.plan.message_id(occurrence))
        return refused

    async def _answered(self, shares: list[_Share]) -> None:
        """Wait for the logs; for one that waits for its replicas no longer than for another node."""
        replies = {
            share.plan.message_id(occurrence): reply
            for share in shares
            for occurrence, reply in share.replies.items()
        }
        with trio.move_on_after(RESPONSE_TIMEOUT_MS / 1000):
            for reply in replies.values():
                await reply.get()
        asked = self._unanswered | replies
        self._unanswered = {i: reply for i, reply in asked.items() if not reply.is_set}

    def _ready(self, now_ms: int) -> list[Plan]:
        """The plans with something to make now.

        The most urgent first: a schedule with a great backlog does not hold up the others.
        """
        ready = [plan for plan in self.refresh() if plan.is_near(now_ms)]
        return sorted(ready, key=lambda plan: plan.next_ms or 0)

    async def _published(self, ready: list[Plan], now_ms: int) -> list[_Share]:
        """Publish the events of these plans, as many as one round takes."""
        shares: list[_Share] = []
        room = _ROUND_BYTES
        async with trio.open_nursery() as nursery:
            for plan in ready:
                share = _Share(plan, now_ms)
                with suppress(ChronosError):  # `_publish` will meet it, too.
                    await self._broker.ensure_open(plan.info.topic)
                self._publish(share, nursery)
                shares.append(share)
                room -= share.nbytes
                if room < 0:
                    break
                await trio.lowlevel.checkpoint()
        return shares

    def _publish(self, share: _Share, nursery: trio.Nursery) -> None:
        """Queue the events of some occurrences, but for those that are in the log already."""
        try:
            plan, topic = share.plan, self._broker.topic(share.plan.info.topic)
        except ChronosError as error:
            share.error = error
            return
        for occurrence in share.occurrences:
            if occurrence in plan.stored:
                continue
            if not self._turn.is_mine:
                share.error = Overloaded("another node leads the metadata now")
                return
            message_id = plan.message_id(occurrence)
            place = plan.place(message_id, topic.partitions)
            if message_id in self._unanswered:
                share.replies[occurrence] = self._unanswered[message_id]
            elif message_id not in self._made and place not in share.refusing:
                batch = EventBatch(encode_batch([plan.row(occurrence)]))
                self._publish_one(share, occurrence, place, batch, nursery)

    def _publish_one(
        self, share: _Share, occurrence: int, place: int, batch: EventBatch, nursery: trio.Nursery
    ) -> None:
        topic, reply = share.plan.info.topic, Future[_Outcome]()
        try:
            partition = self._broker.router.here(topic, place)
            if partition is not None:
                self._broker.router.publish_here(partition, batch, reply.set)
            else:
                message = PublishOccurrence(topic, place, batch.blob)
                nursery.start_soon(self._ask, share, message, reply)
        except ChronosError as error:
            share.refuse(place, error)
        else:
            share.replies[occurrence] = reply
            share.nbytes += len(batch.blob)

    async def _ask(
        self, share: _Share, message: PublishOccurrence, reply: Future[_Outcome]
    ) -> None:
        """Have another node publish, unless it did not just now, for the same schedule and partition."""
        if message.partition in share.refusing:
            reply.set(share.error)
            return
        try:
            await self._broker.router.request(message.topic, message.partition, message, m.Done)
        except Conflict as error:
            reply.set(error)
        except ChronosError as error:
            share.refuse(message.partition, error)
            reply.set(error)
        else:
            reply.set(None)

    async def _serve(self, peer: str, message: PublishOccurrence) -> m.Done:
        """Publish for the node whose turn it is. One whose turn has passed must not any more."""
        if peer != self._metadata.leader:
            raise Overloaded(f"node {peer} does not lead the metadata, as far as is known here")
        batch = EventBatch(message.batch)
        batch.check_limits()
        if batch.message_id(0) not in self._made:
            partition = self._broker.partition(message.topic, message.partition)
            await self._broker.router.published(partition, batch)
            self._remember(batch.message_id(0))
        return m.Done(NO_REQUEST)

    def _remember(self, message_id: bytes) -> None:
        """An event is in its partition, and perhaps not noted yet."""
        mark, _, occurrence = message_id.decode().rpartition("/")
        self._made[message_id] = (mark, int(occurrence))

    def _noticed(self) -> None:
        """Something about the metadata may have changed."""
        schedules = self._metadata.view.schedules
        if self._turn.is_mine is not self._was_mine or schedules is not self._seen:
            self._was_mine = self._turn.is_mine
            self._wake.set()

    async def _note(self, shares: list[_Share]) -> ChronosError | None:
        """Have the metadata remember what is done; the error if it refuses."""
        for start in range(0, len(shares), SCHEDULE_MARKS_MAX):
            some = shares[start : start + SCHEDULE_MARKS_MAX]
            marks = {share.plan.mark: share.occurrences[-1] for share in some if share.occurrences}
            try:
                if marks:
                    await self._metadata.change(AdvanceSchedules(marks))
            except ChronosError as error:
                return error
            for share in some:
                share.noted = True
        return None

    async def _look(self) -> None:
        """Plan what is new in the metadata, one by one: ten thousand take seconds, and others have their turn."""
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
        """The plans of all schedules that are not paused, as the metadata has them now."""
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
            self._made = {i: made for i, made in self._made.items() if self._is_open(*made)}
        return list(self._plans.values())

    def _is_open(self, mark: str, occurrence: int) -> bool:
        """Whether the metadata have not noted this occurrence yet."""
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
            if info.generation not in self._unfit:
                self._unfit.add(info.generation)
                logger.warning("schedule %s stands still: %s", info.name, error)
            return None


async def _last_made_ms(partition: Partition, now_ms: int) -> int:
    """By when the last event of a partition must have been made.

    What has occurred since, in a long outage, nobody has made: to look for all of that would keep the node
    from everything else for minutes.
    """
    try:
        last = await partition.events.one(partition.committer.end_offset - 1)
    except WalError:
        return now_ms
    return min(now_ms, last.stored.published_at(last.start) + _SKEW_MS)


class _Share:
    """What one schedule has in a round."""

    def __init__(self, plan: Plan, now_ms: int) -> None:
        self.plan = plan
        self.occurrences, self.following = plan.wanted(now_ms)
        #: By occurrence.
        self.replies: dict[int, Future[_Outcome]] = {}
        self.nbytes = 0
        self.error: ChronosError | None = None
        #: Partitions that take nothing now: what goes there waits, in its order.
        self.refusing: set[int] = set()
        #: The metadata know that it is done.
        self.noted = False

    async def stored(self) -> bool:
        """Whether all of it is in the log."""
        for occurrence, reply in self.replies.items():
            outcome = await reply.get() if reply.is_set else timeout_error()
            if isinstance(outcome, Conflict):
                # Somebody used this id for something else. It would never succeed: it is done.
                logger.error("schedule %s: %s", self.plan.info.name, outcome)
            elif isinstance(outcome, ChronosError):
                self.error = outcome
                continue
            self.plan.stored.add(occurrence)
        return self.error is None

    def refuse(self, place: int, error: ChronosError) -> None:
        """A partition takes nothing."""
        self.refusing.add(place)
        self.error = error
