"""Waits for a job's end on behalf of a client that cannot choose its node.

If another node leads the partition, this one asks it to send word, so that no request stays open
between the two. The leader repeats its word until that is confirmed. A lost connection or a new leader
ends the wait without it, and the caller then reads the story again.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import NamedTuple

import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.fired.leader_waits import Answer, LeaderWaits
from chronosdb.node.fired.stories import Stories
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.task_messages import NoteEnd, WatchEnd
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError


class _Term(NamedTuple):
    topic: str
    partition: int
    #: -1 if the partition is gone.
    epoch: int = -1
    leader: str | None = None


class Waits:
    """The waits that this node serves."""

    def __init__(
        self, broker: Broker, metadata: Metadata, fanout: Fanout, stories: Stories, env: Environment
    ) -> None:
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._life = env.life
        self.local = LeaderWaits(broker, stories, env.clock)
        #: The waits on other nodes: by their leader's term, and then by their number.
        self._remote: dict[_Term, dict[int, Signal]] = {}
        self._numbers = count()
        self._nursery: trio.Nursery | None = None
        broker.router.serve(WatchEnd, self._watch_for_peer)
        fanout.serve(NoteEnd, self._note_end)
        fanout.watch_losses(self._wake_waits_on)

    async def run(self) -> None:
        """Host other nodes' waits, and end this node's when their leaders change, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self.local.run)
            try:
                while True:
                    await self._metadata.changed.wait()
                    self._wake(lambda term: term != self._term(term.topic, term.partition))
            finally:
                self._nursery = None

    def _wake_waits_on(self, node: str) -> None:
        self._wake(lambda term: term.leader == node)

    def _wake(self, is_chosen: Callable[[_Term], bool]) -> None:
        for term in filter(is_chosen, self._remote):
            for signal in self._remote[term].values():
                signal.set()

    async def _await_here(self, leader: Partition, request: m.GetStory) -> None:
        """Wait on a partition that this node leads. Raises the errors of `LeaderWaits.begin`."""
        answer = Future[Answer]()
        give_up = self.local.begin(leader, request, answer.set)
        try:
            if isinstance(error := await answer.get(), ChronosError):
                raise error
        finally:
            give_up()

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
            await (self._await_here(leader, request.story) if leader else self._await_note(request))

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
        self.local.check_room()
        self.local.count += 1
        try:
            yield
        finally:
            self.local.count -= 1

    def _term(self, topic: str, partition: int) -> _Term:
        info = self._metadata.view.topics.get(topic)
        if info is None or partition >= info.partitions:
            return _Term(topic, partition)
        return _Term(topic, partition, info.epochs[partition], info.leaders[partition])

    async def _watch_for_peer(self, leader: Partition, request: WatchEnd) -> m.Done:
        async def wait() -> None:
            with trio.move_on_after(request.wait_ms / 1000):
                try:
                    await self._await_here(leader, request.story)
                except ChronosError as error:  # The peer meets it again, or asks anew.
                    drop_frames(error)
                await self._send_word(request)

        self.local.check_room()
        assert self._nursery is not None
        self._nursery.start_soon(wait)
        return m.Done(NO_REQUEST)

    async def _send_word(self, request: WatchEnd) -> None:
        note = NoteEnd(request.topic, request.partition, request.number)
        backoff = Backoff(0.5, 8)
        while True:
            try:
                await self._fanout.request(request.node, note, m.Done, bundled=True)
            except ChronosError as error:
                drop_frames(error)
            else:
                return
            await trio.sleep(backoff.next_s())

    async def _note_end(self, _node: str, note: NoteEnd) -> m.Done:
        signals = self._remote.get(self._term(note.topic, note.partition), {})
        if note.number in signals:
            signals[note.number].set()
        return m.Done(NO_REQUEST)
