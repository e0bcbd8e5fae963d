"""Waits for the ends of jobs, on their partitions' leaders.

A waiter has no task, and does no work until a record concerns its event. It then takes one *step* in
one of a few tasks, which either answers it or leaves it to wait again. It fails when the node stops
leading, and its client then waits on the next leader.
"""

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final, TypeAlias, final, override

import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.fired.short_waits import ShortWait
from chronosdb.node.fired.stories import GATHERED, NO_EVENT, Stories
from chronosdb.node.fired.watching import Waiter, Watch
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.records import FailureNote, Kind, read_failure
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.errors import from_log_error
from chronosdb.wal import Record, WalError
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound, Overloaded
from chronosdb.wire.statuses import has_ended

logger = logging.getLogger(__name__)

#: The most waiters of a node.
MAX_WAITERS: Final = 50_000
#: No record tells that retention has deleted an event which no group has had.
_RECHECK_S: Final = 600.0
#: Nor does one tell when a job that has run beyond its expiry is released.
_OVERDUE_S: Final = 1.0
#: How often a waiter whose step has not ended checks that its leader still leads.
_BUSY_S: Final = 2.0
#: The least time between two searches for the waiters whose time has come.
_SWEEP_S: Final = 0.1

Answer: TypeAlias = m.StoryReply | ChronosError


@final
class _Wait(Waiter):
    def __init__(
        self,
        leader: Partition,
        request: m.GetStory,
        then: Callable[[Answer], None],
        wake: Callable[[_Wait], None],
    ) -> None:
        super().__init__(-1, request.group, inf)
        self.leader = leader
        self.request = request
        #: None once it is answered or given up.
        self.then: Callable[[Answer], None] | None = then
        self.wake = wake
        #: What its partition's `Watch` has for it, if anything.
        self.watched: Waiter | None = None
        #: The results that it has been told of since its last step, which then need no read.
        self.notes: tuple[FailureNote, ...] = ()
        #: Whether it has a step queued or running, and whether another must follow that.
        self.is_busy = self.is_woken = False
        self.is_stored = True
        self.has_seen_group = False

    @override
    def concern(self, part: Record | None) -> None:
        if part is not None and part.kind == Kind.FAILURE and (note := read_failure(part)).result:
            self.notes += (note,)

    @override
    def after_commit(self) -> None:
        self.wake(self)


class LeaderWaits:
    """The waiters of the partitions that this node leads."""

    def __init__(self, broker: Broker, stories: Stories, clock: Clock) -> None:
        self._broker = broker
        self._stories = stories
        self._clock = clock
        self.count = 0
        self._watches: dict[Partition, Watch] = {}
        self._queue: deque[_Wait] = deque()
        self._readers = 0
        #: When each waiter is resumed at the latest.
        self._deadlines_s: dict[_Wait, float] = {}
        self._timer = trio.CancelScope()
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Run the steps, and wake the waiters whose time has come, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                while True:
                    with self._timer:
                        await trio.sleep_forever()
                    now_s = trio.current_time()
                    for wait in [one for one, at_s in self._deadlines_s.items() if at_s <= now_s]:
                        self._resume(wait)
                    next_s = max(now_s + _SWEEP_S, min(self._deadlines_s.values(), default=inf))
                    self._timer = trio.CancelScope(deadline=next_s)
            finally:
                self._nursery = None

    def check_room(self) -> None:
        """Raise Overloaded unless another waiter can begin."""
        if self._nursery is None:
            raise Overloaded("the node is starting or stopping; try again")
        if self.count >= MAX_WAITERS:
            raise Overloaded(f"{MAX_WAITERS} callers already wait for jobs on this node; try again")

    def begin(
        self, leader: Partition, request: m.GetStory, then: Callable[[Answer], None]
    ) -> Callable[[], None]:
        """Have `then` called later, with a story that `has_ended`. Return the function that gives up.

        `then` gets NotFound if the group does not exist, and Overloaded if the lead may be lost.
        """
        self.check_room()
        self.count += 1
        wait = _Wait(leader, request, then, self._resume)
        if (short := ShortWait.of(leader, request)) is None:
            self._wake(wait)
        else:
            short.then = partial(self._after_short, wait)
            assert short.firing is not None
            self._watch(wait, short).place(short, short.firing.position)
        return partial(self._end, wait, None)

    def _after_short(self, wait: _Wait, story: m.StoryReply | None) -> None:
        if story is None:
            self._unwatch(wait)
            self._resume(wait)
        else:
            self._end(wait, story)

    def _watch(self, wait: _Wait, waiter: Waiter) -> Watch:
        leader = wait.leader
        watch = self._watches.get(leader) or self._watches.setdefault(leader, Watch(leader))
        watch.add(waiter)
        wait.watched = waiter
        return watch

    def _unwatch(self, wait: _Wait) -> None:
        if wait.watched is not None and self._watches[wait.leader].remove(wait.watched):
            del self._watches[wait.leader]
        wait.watched = None

    def _end(self, wait: _Wait, answer: Answer | None) -> None:
        """Answer a waiter, or give it up. If it has a step, that calls this again at its end."""
        then, wait.then = wait.then, None
        if not wait.is_busy:
            self._unwatch(wait)
            self._deadlines_s.pop(wait, None)
        if then is not None:
            self.count -= 1
            if answer is not None:
                then(answer)

    def _resume(self, wait: _Wait) -> None:
        """Wake a waiter. If its leader has stopped, fail it without a step, which may need the disk."""
        if wait.leader.leads:
            self._wake(wait)
        else:
            self._deadlines_s.pop(wait, None)
            self._end(wait, _stopped(wait.leader))

    def _sleep(self, wait: _Wait, seconds: float) -> None:
        self._deadlines_s[wait] = at_s = trio.current_time() + seconds
        self._timer.deadline = min(self._timer.deadline, at_s)

    def _wake(self, wait: _Wait) -> None:
        self._sleep(wait, _BUSY_S)
        if wait.is_busy:
            wait.is_woken = True
        elif self._nursery is None:
            self._end(wait, Overloaded("the node is stopping; try again"))
        else:
            wait.is_busy = True
            self._queue.append(wait)
            if self._readers < GATHERED:
                self._readers += 1
                self._nursery.start_soon(self._take_steps)

    async def _take_steps(self) -> None:
        while self._queue:
            wait = self._queue.popleft()
            wait.is_woken = False
            result = inf if wait.then is None else await self._guarded_step(wait)
            wait.is_busy = False
            if not isinstance(result, float):
                self._end(wait, result)
            elif wait.then is None:
                self._end(wait, None)
            elif wait.is_woken or result <= 0:
                self._wake(wait)
            else:
                self._sleep(wait, result)
            if self._queue:
                await trio.lowlevel.checkpoint()
        self._readers -= 1

    async def _guarded_step(self, wait: _Wait) -> Answer | float:
        try:
            return await self._step(wait)
        except ChronosError as error:
            return error.with_traceback(None)
        except WalError as error:
            return from_log_error(error)
        except Exception:
            logger.exception("a wait for a job of %s failed", wait.leader.id)
            return ChronosError("the wait failed; see the node's log")

    async def _step(self, wait: _Wait) -> Answer | float:
        """Return a waiter's story if that has ended, or else for how many seconds it may sleep."""
        leader = wait.leader
        if wait.watched is None:
            if (known := await self._stories.find(leader, wait.request)) is None:
                return m.StoryReply(NO_REQUEST, NO_EVENT)
            found, ((stored, row, _), wait.firing, _) = known
            wait.offset = found.offset
            wait.request = replace(wait.request, offset=found.offset)
            wait.expires_ms = inf if (at_ms := stored.batch.expires(row)) is None else at_ms
            await self._place(self._watch(wait, wait), wait)
        if wait.is_stored and (left_s := await self._time_left_s(wait)) > 0:
            return left_s
        notes, wait.notes = wait.notes, ()
        story = await self._stories.story(leader, wait.request, wait.firing, notes)
        if story.has_ended:
            return story
        if story.position is not None:  # A dead letter may have been retried.
            later = await self._stories.successors(leader, wait.offset, story.position)
            for group in (one.group for one in story.groups if not has_ended(one.status)):
                if group in later and later[group] != wait.position:
                    wait.group = group
                    wait.expires_ms = inf
                    self._watches[leader].place(wait, later[group])
                    return 0.0
        return _OVERDUE_S

    async def _place(self, watch: Watch, wait: _Wait) -> None:
        """Find the position of an event that has fired already."""
        leader = wait.leader
        if event_state(leader.timers, wait.offset) is EventState.FIRED:
            wait.firing = wait.firing or await leader.firing(wait.offset)
            wait.is_stored = wait.firing is not None
            if wait.firing is not None:
                watch.place(wait, wait.firing.position)
                if not _is_settled(leader, wait):
                    leader.hurry_acks()

    async def _time_left_s(self, wait: _Wait) -> float:
        """Return for how long a job cannot end without a record, which is 0 if it may have ended."""
        leader = wait.leader
        if not leader.leads:
            raise _stopped(leader)
        if (group := wait.group) is not None and group not in leader.groups:
            if wait.has_seen_group:
                raise NotFound(f"group {group!r} was deleted during the wait")
            await self._broker.lookup(partial(self._broker.group, leader.id.topic, group))
        wait.has_seen_group = group in leader.groups
        left_ms = inf if wait.position is None else wait.expires_ms - self._clock.now_ms()
        return 0.0 if _is_settled(leader, wait) else min(left_ms / 1000, _RECHECK_S)


def _stopped(leader: Partition) -> Overloaded:
    return Overloaded(f"topic {leader.id.topic!r} stopped here during a wait; try again")


def _is_settled(leader: Partition, waiter: Waiter) -> bool:
    """Tell from memory whether an event is gone, or no longer waits or runs in its waiter's groups."""
    group = waiter.group
    if not leader.may_show(waiter.offset):
        return True
    if (position := waiter.position) is None:
        return event_state(leader.timers, waiter.offset) is EventState.CANCELLED
    if position in leader.outcomes.withdrawn or position < leader.first_position:
        return True
    names = list(leader.groups) if group is None else [group] * (group in leader.groups)
    return bool(names) and all(
        leader.groups[name].cursor.is_settled(position)
        and leader.outcomes.early.runner_of(name, position) is None
        for name in names
    )
