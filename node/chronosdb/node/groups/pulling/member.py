"""The group member that holds, on one partition leader, the leases of all pulled events.

A pulling client has no connection, so its lease ends only at its request or by the ack timeout. For a
cooperative client, the timeout stands for a crash, to which the rules in `sched.suspects` apply.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Self

import trio

from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.pulling.attempts import ack_attempts, delay_of_at_least
from chronosdb.node.groups.pulling.history import PullHistory, Taken
from chronosdb.node.groups.pulling.subscription import PullSubscription
from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.delivering.members import INHERITED
from chronosdb.node.partition.delivering.reasons import Reason
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.node.peers.stateless_messages import GroupNews, Lease, LeasesLost, Pull, SettleLeases
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.resources.gc_tuning import weakly
from chronosdb.sched import RunSet, Stage
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, LeaseLost

#: A pull takes no more frames once it has this many bytes.
PULL_BYTES: Final = 1024 * 1024
#: The wait for ready events to be read from disk: for the first ones, and for further ones.
_FIRST_READ_S: Final = 1.0
_NEXT_READ_S: Final = 0.01
#: The pause after a turn that gave nothing, because the group waits for its rate or for a read.
_RETRY_S: Final = 0.001
#: After a pull of more events, the group's next one waits until other tasks have run.
_LARGE_PULL: Final = 32


class PullMember:
    """A subscription that has credit only while a pull takes events."""

    def __init__(
        self, consumers: Consumers, request: m.Subscribe, monotonic_ms: Callable[[], int]
    ) -> None:
        member_id = consumers.next_member_id()
        self._with_work = partial(consumers.with_work, (request.topic, request.group))
        offered = weakly(self._offered)
        self.subscription = PullSubscription(
            member_id, request, weakly(self._receive), lambda: bool(offered()), monotonic_ms
        )
        #: The number of requests that are using the member, and when the last one ended.
        self.users = 0
        self.used_s = trio.current_time()
        self._group = request.group
        self._frames: list[m.Deliver] = []
        self._nbytes = 0
        #: Whether a pull is taking events. The first pull of the queue waits in `_next`.
        self._is_taking = False
        self._queue = trio.Lock()
        self._next = trio.lowlevel.ParkingLot()
        self._waiters = trio.lowlevel.ParkingLot()
        #: The current wait of each node.
        self._watches: dict[str, trio.CancelScope] = {}
        self._history = PullHistory()

    def __enter__(self) -> Self:
        """Count a request as a user of the member."""
        self.users += 1
        return self

    def __exit__(self, *_: object) -> None:
        self.users -= 1
        self.used_s = trio.current_time()

    @property
    def has_leases(self) -> bool:
        """Whether a pulled event still awaits its ack."""
        member = self.subscription
        return any(p.deliveries.in_flight(self._group, member) for p in member.partitions)

    def is_ready(self) -> bool:
        """Tell whether some partition has an event to deliver."""
        return self._with_work(takes_turn=False) is not None

    def news(self) -> GroupNews:
        """Return what would make a worker renew its leases early."""
        terms = []
        stopping: dict[m.WorkerInfo, None] = {}
        for partition in self.subscription.partitions:
            if (group := partition.deliveries.opened_group(self._group)) is None:
                continue
            index = partition.id.partition
            terms.append((index, group.host.epoch(), group.generation))
            for run in group.saved.stopping:
                stopping |= dict.fromkeys(self.subscription.holder(index, at) for at in range(*run))
        return GroupNews(hash(frozenset(terms)), list(stopping))

    async def watch(self, node: str, wait_s: float) -> None:
        """Wait until an event is ready. This ends the earlier wait that `node` has abandoned."""
        if node in self._watches:
            self._watches[node].cancel()
        self.subscription.watchers += 1
        try:
            with trio.move_on_after(wait_s) as self._watches[node]:
                while not self.is_ready():
                    await self._waiters.park()
        finally:
            self.subscription.watchers -= 1

    async def take(self, request: Pull) -> list[m.Deliver]:
        """Take back the events of a lost response, and lease some of those that are ready now."""
        member = self.subscription
        worker = request.worker
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._is_taking:
            await self._wait_for_turn()
        self._is_taking = True
        frames = self._frames
        try:
            if worker and request.serial:
                self._requeue_lost(worker, self._history.begin(worker, request.serial))
            member.forget_ended()
            member.credits = request.limit
            member.puller = worker
            member.cooperative = request.cooperative
            try:
                if request.limit and self._take_at_hand():
                    await self._take_when_read()
            finally:
                is_large = request.limit - member.credits > _LARGE_PULL or not self._has_room()
                member.credits = 0
                member.cooperative = False
                self._frames = []
                self._nbytes = 0
                if worker and request.serial:
                    self._history.record(worker, frames)
            if is_large:
                await trio.lowlevel.cancel_shielded_checkpoint()
        finally:
            self._is_taking = False
            self._next.unpark()
        return frames

    async def _wait_for_turn(self) -> None:
        """Wait until no pull is taking events.

        A new pull passes this queue if none is. Otherwise the queue would never empty under load,
        and would admit one pull in each turn of the event loop, whose ack then shares no commit.
        """
        async with self._queue:
            while self._is_taking:
                await self._next.park()

    def _take_at_hand(self) -> bool:
        """Lease the events that are in memory, and tell whether to wait for further ready ones."""
        while partition := self._next_to_serve():
            deliveries = partition.deliveries
            deliveries.serve_now(deliveries.group(self._group))
            if self.subscription.credits and self._has_room() and deliveries.has_work(self._group):
                return True  # Going on would starve a partition whose events must be read.
        return False

    def _next_to_serve(self) -> Partition | None:
        has_room = self.subscription.credits and self._has_room()
        return self._with_work(takes_turn=True) if has_room else None

    async def _take_when_read(self) -> None:
        frames = self._frames
        with trio.move_on_after(_NEXT_READ_S if frames else _FIRST_READ_S) as scope:
            while partition := self._next_to_serve():
                partition.deliveries.group(self._group).host.wake()
                taken = len(frames)
                with trio.move_on_after(_NEXT_READ_S):
                    await self._waiters.park()
                if len(frames) == taken:
                    await trio.sleep(_RETRY_S)
                if frames:
                    scope.deadline = min(scope.deadline, trio.current_time() + _NEXT_READ_S)

    def _requeue_lost(self, worker: m.WorkerInfo, frames: list[Taken]) -> None:
        member = self.subscription
        led = {one.id.partition: one for one in member.partitions} if frames else {}
        for index, generation, positions, attempts in frames:
            group = led[index].deliveries.opened_group(self._group) if index in led else None
            if group is not None and group.generation == generation:
                for position, attempt in zip(positions.cast("q"), attempts.cast("H"), strict=True):
                    if member.holder(index, position) == worker:
                        group.requeue_unstarted(member, [(position, position + 1)], attempt)

    async def settle(self, leader: Partition, request: SettleLeases) -> LeasesLost:
        """Apply a verdict durably."""
        exists = self._group in leader.groups
        generation = leader.deliveries.generation(self._group) if exists else None
        current = [lease for lease in request.leases if lease.generation == generation]
        lost = [lease for lease in request.leases if lease.generation != generation]
        if not current:
            return LeasesLost(lost, [])
        replies = []
        stopping = []
        group = leader.deliveries.group(self._group)
        self._claim_inherited(group, request, current)
        if request.verdict == "ack":
            attempts = [(lease.position, lease.attempt) for lease in current]
            lost += self._given_to_others(group, current, request.worker)
            worker = request.worker or self.subscription.worker
            replies = ack_attempts(group, self.subscription, attempts, worker)
        elif request.verdict == "extend":
            extended = self._extend_held(leader, request, current)
            for lease in current:
                if not (extended or self._apply(leader, request, lease, lambda _error: None)):
                    lost.append(lease)
                elif lease.position in leader.groups[self._group].stopping:
                    stopping.append(lease)
        else:
            for lease in current:
                reply = Future[ChronosError | None]()
                if self._apply(leader, request, lease, reply.set):
                    replies.append(reply)
                else:
                    lost.append(lease)
        await _durable(group, request, replies)
        return LeasesLost(lost, stopping)

    def _claim_inherited(self, group: Group, request: SettleLeases, leases: list[Lease]) -> None:
        """Take over those of the leases that a former leader has handed over."""
        member = self.subscription
        for lease in leases if group.queue.in_flight(INHERITED) else ():
            if group.grace.claim_inherited(member, lease.position, lease.attempt):
                member.set_holder(request.partition, lease.position, request.worker)

    def _given_to_others(
        self, group: Group, leases: list[Lease], worker: m.WorkerInfo | None
    ) -> list[Lease]:
        """Return the leases whose events another worker has last pulled, or a subscriber has."""
        if worker is None:
            return []
        member = self.subscription
        positions = [lease.position for lease in leases]
        taken = member.pulled_by_others(group.host.partition, positions, worker)
        if group.queue.leased > group.queue.in_flight(member.id):
            for at in positions:
                if any(held.member != member.id for *_, held in group.leases.leases(at, at + 1)):
                    taken.add(at)
        return [lease for lease in leases if lease.position in taken]

    def _extend_held(self, leader: Partition, request: SettleLeases, leases: list[Lease]) -> bool:
        """Extend leases by whole runs, if the worker holds all of them, and tell whether it does."""
        attempts = {lease.attempt for lease in leases}
        if request.claims or len(attempts) != 1:
            return False
        [attempt] = attempts
        member = self.subscription
        group = leader.deliveries.group(self._group)
        positions = [lease.position for lease in leases]
        runs = RunSet((at, at + 1) for at in positions)
        held = sum(
            stop - start
            for run in runs
            for start, stop, lease in group.leases.leases(*run)
            if lease.member == member.id and lease.attempt == attempt
        )
        if held < runs.count or member.pulled_by_others(
            request.partition, positions, request.worker
        ):
            return False
        try:
            group.extend(member, list(runs), attempt, request.ms or 0)
        except LeaseLost:
            return False
        return True

    def _apply(self, leader: Partition, request: SettleLeases, lease: Lease, done: Outcome) -> bool:
        """Nack, release or extend a lease, and return whether it was still held."""
        member = self.subscription
        runs = [(lease.position, lease.position + 1)]
        group = leader.deliveries.group(self._group)
        stage = Stage.CLAIMED if request.cooperative else Stage.STARTED
        before = group.leases.leases(*runs[0])
        group.resume(member, runs, lease.attempt, lease.generation, stage)
        if group.leases.leases(*runs[0]) != before:
            member.set_holder(request.partition, lease.position, request.worker)
        # Another worker may have the same receipt, after a release or a failover.
        if member.pulled_by_others(request.partition, [lease.position], request.worker):
            return False
        try:
            if request.verdict != "extend" and request.release is None:
                delay_ms = request.ms
                if delay_ms is not None and request.at_least:
                    delay_ms = delay_of_at_least(group, lease.position, delay_ms)
                group.nack(
                    member,
                    lease.position,
                    lease.attempt,
                    delay_ms=delay_ms,
                    reason=request.reason,
                    outcome=done,
                    final=request.verdict == "dead_letter",
                    counts=request.counts,
                    error=request.error,
                    reported_as=Reason(request.reported_as or Reason.NACKED),
                )
                return True
            group.extend(member, runs, lease.attempt, request.ms or 0)
        except LeaseLost:
            return False
        if request.claims:
            group.claim(member, runs, lease.attempt, lease.generation)
            group.host.wake()
            if not group.leases.leases(*runs[0]):
                return False  # It was erased or stopped, which only a started event may ignore.
        elif request.release == "unstarted":
            group.requeue_unstarted(member, runs, lease.attempt)
        elif request.release == "interrupted":
            group.requeue(member, runs, lease.attempt, cause="interrupted", generation=0)
        done(None)
        return True

    def _offered(self) -> bool:
        """Report capacity. A dispatcher asks whenever it has an event, so this wakes the waiters."""
        if self._waiters:
            self._waiters.unpark_all()
        return self._has_room()

    def _has_room(self) -> bool:
        return self._nbytes < PULL_BYTES

    def _receive(self, message: m.Message) -> None:
        if isinstance(message, m.Deliver):
            self._frames.append(message)
            self._nbytes += len(message.batch)


async def _durable(
    group: Group, request: SettleLeases, replies: list[Future[ChronosError | None]]
) -> None:
    """Wait for a verdict's writes, and raise the first error."""
    if request.verdict == "extend" or request.release is not None:  # These have no record.
        replies.append(restated := Future[ChronosError | None]())
        group.grace.restate(restated.set)
    for reply in replies:
        if (error := await reply.get()) is not None:
            raise error
