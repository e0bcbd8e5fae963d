"""Single publishes that meet travel in one frame per partition.

A frame costs about as much as twenty events, so that is where the rate comes from. Who publishes alone waits
for no company: the frame leaves as soon as the connection's writer gets there. While it is on its way, what is
published gathers until it is answered, but not for long.

The usual way takes no task but those of the callers and of the connection. A frame that is slow or refused is
given a task, which sees to it as to any other request.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.cluster import Asked, Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.columns import (
    FRAME_BYTES,
    FRAME_EVENTS,
    Columns,
    columns_of,
    picked,
)
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.outcomes import Outcome, publish_each
from chronosdb.client.publishing.publisher import results
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.errors import client_closed
from chronosdb.wire import Event
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument

#: Nobody waits much longer than this for a frame of others: the leader that it went to may have died.
_PATIENCE_S: Final = 0.01


class Destination(NamedTuple):
    """What the events of one frame have in common; `partitions` and `acks` as in `Publish`."""

    partition: Partition
    partitions: int
    acks: int | None


class _Load:
    """Events that travel together. Invariant: `outcomes` is empty until `done`, then one for each."""

    __slots__ = (
        "asked",
        "columns",
        "done",
        "events",
        "given_up",
        "nbytes",
        "open",
        "outcomes",
        "scope",
        "sent",
        "to",
    )

    def __init__(self, to: Destination) -> None:
        self.to = to
        self.events: list[Event] = []
        self.nbytes = 0
        #: Takes further events: there is room, and no frame was made of it yet.
        self.open = True
        #: What the frame was made of.
        self.columns: Columns | None = None
        #: The first attempt; None: there was none yet.
        self.asked: Asked | None = None
        self.outcomes: Sequence[Outcome] = ()
        self.done = anyio.Event()
        #: The `id` of each event whose caller was cancelled. It is in no further attempt: who has looked for
        #: it since, and not found it, must not find it later. Shared by all loads that it may be in.
        self.given_up: set[int] = set()
        #: Those in the last attempt.
        self.sent: Sequence[int] = ()
        #: Of its task, if it has one.
        self.scope: anyio.CancelScope | None = None

    def add(self, event: Event) -> int:
        """Take `event` along; which one it is."""
        self.events.append(event)
        self.nbytes += len(event.payload)
        self.open = self.nbytes < FRAME_BYTES and len(self.events) < FRAME_EVENTS
        return len(self.events) - 1

    def give_up(self, index: int) -> None:
        """Nobody waits for this one any more."""
        self.given_up.add(id(self.events[index]))
        self.look()

    def look(self) -> None:
        """End its task if nobody waits."""
        if self.scope is not None and len(self.given_up) == len(self.events):
            self.scope.cancel()

    def end(self, outcomes: Sequence[Outcome]) -> None:
        """Nobody waits any more. Without outcomes the client is closed, or there is a bug."""
        self.outcomes = outcomes or [client_closed() for _ in self.events]
        self.done.set()


class _Lane:
    """What is published to one destination."""

    __slots__ = ("load", "under_way")

    def __init__(self, to: Destination) -> None:
        #: The last load.
        self.load = _Load(to)
        #: How many loads the next one waits for.
        self.under_way = 0


class AutoBatcher:
    """The single publishes of a client. It is bounded by its callers: each waits for one event."""

    def __init__(self, cluster: Cluster, tasks: TaskGroup, ids: IdGenerator) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._ids = ids
        #: Invariant: something is under way in each.
        self._lanes: dict[Destination, _Lane] = {}
        #: The loads under way that have no task. Invariant: while there are any, `_watch` runs.
        self._under_way: dict[_Load, None] = {}
        self._watched = False

    async def publish(self, to: Destination, event: Event) -> PublishResult:
        """Store one event, which has an id; raises what `Client.publish` does."""
        if self._cluster.closed:
            raise client_closed()
        lane = self._lanes.get(to)
        if lane is None:
            lane = self._lanes[to] = _Lane(to)
        elif not lane.load.open:
            lane.load = _Load(to)
        load = lane.load
        index = load.add(event)
        if load not in self._under_way and not (load.open and lane.under_way):
            self._depart(load, lane)
        try:
            await load.done.wait()
        except BaseException:
            load.give_up(index)
            raise
        outcome = load.outcomes[index]
        if isinstance(outcome, ChronosError):
            raise outcome
        return outcome

    # ---- the usual way -----------------------------------------------------------------------

    def _depart(self, load: _Load, lane: _Lane) -> None:
        lane.under_way += 1
        self._under_way[load] = None
        if not self._watched:
            self._watched = True
            self._tasks.start_soon(self._watch)
        connection = self._cluster.open(load.to.partition)
        if connection is None:
            self._escort(load)
            return
        reply = connection.ask_late(partial(self._request, load))
        load.asked = connection, reply
        reply.then(partial(self._answered, load))

    def _request(self, load: _Load, request: int) -> m.Publish:
        """Called when the connection's writer gets there: until then others may join."""
        load.open = False
        (topic, partition), partitions, acks = load.to
        load.columns = columns = columns_of(load.events, self._ids)
        load.sent = range(len(load.events))
        if load.given_up:
            load.sent = [i for i in load.sent if id(load.events[i]) not in load.given_up]
            if not load.sent:
                raise InvalidArgument("nobody waits for any of these events")
        batch = memoryview(columns.encode(load.sent))
        return m.Publish(request, topic, partition, batch, acks, partitions)

    def _answered(self, load: _Load, answer: m.Answer) -> None:
        if load not in self._under_way:
            return  # its task waits for the same answer
        if isinstance(answer, m.Published) and not answer.duplicates:
            load.end(_results(load, answer))
            self._make_way(load)
        else:
            self._escort(load)

    def _make_way(self, load: _Load) -> None:
        """The next load of its lane waits for it no longer."""
        load.open = False
        del self._under_way[load]
        lane = self._lanes[load.to]
        lane.under_way -= 1
        if lane.under_way:
            return
        if lane.load.open:
            self._depart(lane.load, lane)
        else:
            del self._lanes[load.to]

    # ---- the slow way ------------------------------------------------------------------------

    async def _watch(self) -> None:
        while slow := list(self._under_way):
            await anyio.sleep(_PATIENCE_S)
            for load in slow:
                if load in self._under_way:
                    self._escort(load)
        self._watched = False

    def _escort(self, load: _Load) -> None:
        """Give it a task, with a deadline."""
        if self._cluster.closed:
            load.end(())
        else:
            self._tasks.start_soon(self._see_to, load)
        self._make_way(load)

    async def _see_to(self, load: _Load) -> None:
        outcomes: Sequence[Outcome] = ()
        try:
            with anyio.CancelScope() as load.scope:
                load.look()
                store = partial(self._store, load)
                outcomes = await publish_each(store, load.events, self._finish(load))
        finally:
            load.end(outcomes)

    async def _finish(self, load: _Load) -> list[PublishResult]:
        ask = partial(self._request, load)
        partition = load.to.partition
        return _results(load, await self._cluster.finish(partition, ask, load.asked, m.Published))

    async def _store(self, whole: _Load, events: Sequence[Event]) -> list[PublishResult]:
        """Some events of a load, by themselves."""
        load = _Load(whole.to)
        load.events += events
        load.given_up = whole.given_up
        return await self._finish(load)


def _results(load: _Load, answer: m.Published) -> list[PublishResult]:
    assert load.columns is not None, "an answer to what was never asked"
    names = picked(load.columns.message_ids, load.sent)
    found = results(names, load.to.partition.number, answer)
    if len(found) == len(load.events):
        return found
    by_index = dict(zip(load.sent, found, strict=True))
    # Nobody looks at the others.
    return [by_index.get(i, found[0]) for i in range(len(load.events))]
