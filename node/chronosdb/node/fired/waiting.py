"""Waits for the ends of jobs, on their partitions' leaders.

A waiter does no work until a record concerns its event. It fails when the node stops leading, and its
client then waits on the next leader. For a client that cannot choose its node, that node asks the
leader to send word, so that no request stays open between the two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from math import inf
from typing import Final

import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.fired.short_waits import ShortWait
from chronosdb.node.fired.stories import Stories
from chronosdb.node.fired.watching import Waiter, Watch
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.task_messages import NoteEnd, WatchEnd
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wal import WalError
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound, Overloaded
from chronosdb.wire.statuses import has_ended

#: The most waiters of a node.
MAX_WAITERS: Final = 50_000
#: The waiters that read an event or a story at the same time.
_READERS: Final = 32
#: No record tells that retention has deleted an event which no group has had.
_RECHECK_S: Final = 600.0
#: Nor does one tell when a job that has run beyond its expiry is released.
_OVERDUE_S: Final = 1.0


class Waits:
    """The waits that this node serves."""

    def __init__(
        self, broker: Broker, metadata: Metadata, fanout: Fanout, stories: Stories, env: Environment
    ) -> None:
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._stories = stories
        self._clock = env.clock
        self._life = env.life
        self._watches: dict[Partition, Watch] = {}
        self.count = 0
        self._readers = trio.CapacityLimiter(_READERS)
        #: The waits on other nodes: by topic, partition and its epoch, and then by their number.
        self._remote: dict[tuple[str, int, int], dict[int, Signal]] = {}
        self._numbers = count()
        self._nursery: trio.Nursery | None = None
        broker.router.serve(WatchEnd, self._watch_for_peer)
        fanout.serve(NoteEnd, self._note_end)

    async def run(self) -> None:
        """Host other nodes' waits, and end this node's when their leaders change, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                while True:
                    await self._metadata.changed.wait()
                    for place, signals in self._remote.items():
                        for signal in signals.values() if place != self._term(*place[:2]) else ():
                            signal.set()
            finally:
                self._nursery = None

    async def story_at_end(self, leader: Partition, request: m.GetStory) -> m.StoryReply:
        """Return a story once it `has_ended`.

        Raises:
            NotFound: the group does not exist, or is deleted meanwhile.
            Overloaded: the node has too many waiters, or may no longer lead the partition.
        """
        with self._counted():
            async with self._readers:
                if (found := await self._stories.find(leader, request)) is None:
                    return await self._stories.story(leader, request)
                waiter = Waiter(found.offset, request.group, await _expiry(leader, found.offset))
            watch = self._add(leader, waiter)
            try:
                is_stored = await self._place(leader, watch, waiter)
                while True:
                    if is_stored:
                        await self._until_maybe_ended(leader, waiter)
                    if story := await self._ended_story(leader, watch, waiter, request):
                        return story
            finally:
                self._remove(leader, waiter)

    def begin_short(
        self, leader: Partition, request: m.GetStory, then: Callable[[m.StoryReply | None], None]
    ) -> Callable[[], None] | None:
        """Begin a `ShortWait` if the job allows one, and return the function that gives it up."""
        if self.count >= MAX_WAITERS or (wait := ShortWait.of(leader, request)) is None:
            return None

        def end() -> None:
            self.count -= 1
            self._remove(leader, wait)
            del wait.then

        def finish(story: m.StoryReply | None) -> None:
            end()
            then(story)

        assert wait.firing is not None
        wait.then = finish
        self.count += 1
        self._add(leader, wait).place(wait, wait.firing.position)
        return end

    def _add(self, leader: Partition, waiter: Waiter) -> Watch:
        watch = self._watches.get(leader) or self._watches.setdefault(leader, Watch(leader))
        watch.add(waiter)
        return watch

    def _remove(self, leader: Partition, waiter: Waiter) -> None:
        if self._watches[leader].remove(waiter):
            del self._watches[leader]

    async def await_end(self, request: WatchEnd) -> None:
        """Wait until a story may have ended, or for `wait_ms`, on whichever node leads its partition.

        Raises:
            ChronosError: the wait could not begin, or has lost its leader.
        """
        if request.group is not None:  # A remote leader would only send word, without its error.
            await self._broker.lookup(partial(self._broker.group, request.topic, request.group))
        await self._broker.ensure_open(request.topic, request.partition)
        leader = self._broker.router.here(request.topic, request.partition)
        with self._life.long_poll(request.wait_ms / 1000):
            await (
                self.story_at_end(leader, request.story) if leader else self._await_note(request)
            )

    async def _await_note(self, request: WatchEnd) -> None:
        place = self._term(request.topic, request.partition)
        number = next(self._numbers)
        with self._counted():
            signal = self._remote.setdefault(place, {})[number] = Signal()
            try:
                await self._broker.router.call(
                    replace(request, node=self._fanout.me, number=number)
                )
                await signal.wait()
            finally:
                del self._remote[place][number]
                if not self._remote[place]:
                    del self._remote[place]

    @contextmanager
    def _counted(self) -> Iterator[None]:
        self._check_room()
        self.count += 1
        try:
            yield
        finally:
            self.count -= 1

    def _check_room(self) -> None:
        if self.count >= MAX_WAITERS:
            raise Overloaded(f"{MAX_WAITERS} callers already wait for jobs on this node; try again")

    async def _place(self, leader: Partition, watch: Watch, waiter: Waiter) -> bool:
        """Find the position of an event that has fired already. Return False if it is deleted."""
        if event_state(leader.timers, waiter.offset) is not EventState.FIRED:
            return True
        async with self._readers:
            waiter.firing = await leader.firing(waiter.offset)
        if waiter.firing is not None:
            watch.place(waiter, waiter.firing.position)
            leader.hurry_acks()
        return waiter.firing is not None

    async def _until_maybe_ended(self, leader: Partition, waiter: Waiter) -> None:
        has_seen_group = False
        while True:
            if leader.stopping or not leader.deliveries.holds.may_send():
                raise Overloaded(f"topic {leader.id.topic!r} stopped here during a wait; try again")
            if (group := waiter.group) is not None and group not in leader.groups:
                if has_seen_group:
                    raise NotFound(f"group {group!r} was deleted during the wait")
                await self._broker.lookup(partial(self._broker.group, leader.id.topic, group))
            has_seen_group = group in leader.groups
            left_ms = inf if waiter.position is None else waiter.expires_ms - self._clock.now_ms()
            if left_ms <= 0 or _is_settled(leader, waiter):
                return
            with trio.move_on_after(min(left_ms / 1000, _RECHECK_S)):
                await waiter.wait()

    async def _ended_story(
        self, leader: Partition, watch: Watch, waiter: Waiter, request: m.GetStory
    ) -> m.StoryReply | None:
        """Return the story if it has ended. Otherwise follow a retried dead letter, or pause."""
        async with self._readers:
            story = await self._stories.story(leader, request, waiter.offset, waiter.firing)
            if story.has_ended:
                return story
            unfinished = [one.group for one in story.groups if not has_ended(one.status)]
            position = story.position
            del story
            later = (
                {}
                if position is None
                else await self._stories.successors(leader, waiter.offset, position)
            )
        for group in unfinished:
            if group in later and later[group] != waiter.position:
                waiter.group = group
                waiter.expires_ms = inf
                watch.place(waiter, later[group])
                return None
        with trio.move_on_after(_OVERDUE_S):
            await waiter.wait()
        return None

    def _term(self, topic: str, partition: int) -> tuple[str, int, int]:
        """Return a partition with its leader's epoch, which is -1 if it is gone."""
        info = self._metadata.view.topics.get(topic)
        exists = info is not None and partition < info.partitions
        return topic, partition, info.epochs[partition] if info and exists else -1

    async def _watch_for_peer(self, leader: Partition, request: WatchEnd) -> m.Done:
        async def wait() -> None:
            with trio.move_on_after(request.wait_ms / 1000):
                try:
                    await self.story_at_end(leader, request.story)
                except (ChronosError, WalError) as error:  # The peer meets it again, or asks anew.
                    drop_frames(error)
                with suppress(ChronosError):
                    note = NoteEnd(request.topic, request.partition, request.number)
                    await self._fanout.request(request.node, note, m.Done, bundled=True)

        self._check_room()
        if self._nursery is None:
            raise Overloaded("the node is starting or stopping; try again")
        self._nursery.start_soon(wait)
        return m.Done(NO_REQUEST)

    async def _note_end(self, _node: str, note: NoteEnd) -> m.Done:
        signals = self._remote.get(self._term(note.topic, note.partition), {})
        if note.number in signals:
            signals[note.number].set()
        return m.Done(NO_REQUEST)


async def _expiry(leader: Partition, offset: int) -> float:
    stored, row, _ = await leader.events.one(offset)
    expires_ms = stored.batch.expires(row)
    return inf if expires_ms is None else expires_ms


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
