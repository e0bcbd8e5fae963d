"""The buffered publisher: single events in, batches out.

Events that are sent within the same few milliseconds travel and are synced together, which costs a
fraction of what each alone would. Whoever sends gets a handle at once and the result when it is on
disk; when too much waits, sending waits. Batches are of one partition each: what another one refuses, or
keeps waiting because it has no leader, is no matter of theirs.
"""

from __future__ import annotations

import datetime as dt
import math
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from typing import Final

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.new_event import new_event
from chronosdb.client.publishing.outcomes import Outcome, PublishMany, publish_each
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.errors import client_closed
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire import Event
from chronosdb.wire.errors import ChronosError, InvalidArgument
from chronosdb.wire.event import Meta

#: Batches of one partition under way at a time.
_IN_FLIGHT: Final = 4


class Sent:
    """An event on its way. `await` it for its PublishResult, or for the error that it met."""

    def __init__(self, event: Event) -> None:
        self.event = event
        self._done = anyio.Event()
        self._outcome: Outcome | None = None

    @property
    def done(self) -> bool:
        """Whether the result is there."""
        return self._outcome is not None

    def settle(self, outcome: Outcome) -> None:
        """Give the result to all who wait."""
        self._outcome = outcome
        self._done.set()

    async def settled(self) -> None:
        """Return when the result is there."""
        await self._done.wait()

    async def result(self) -> PublishResult:
        """Where the event is stored, once it is on disk; raises the ChronosError that it met."""
        await self.settled()
        if isinstance(self._outcome, ChronosError):
            raise self._outcome
        assert self._outcome is not None
        return self._outcome

    def __await__(self) -> Generator[object, None, PublishResult]:
        return self.result().__await__()


class _Lane:
    """What waits to be sent to one partition. Invariant: while anything does, one task is about to take it."""

    def __init__(self) -> None:
        self.waiting: list[Sent] = []
        self.full = anyio.Event()
        self.in_flight = anyio.CapacityLimiter(_IN_FLIGHT)


class BufferedPublisher:
    """Made by `Client.publisher`. Any number of tasks may send at once.

    Invariant: `_room` has a slot for every event that may still be taken in; an event holds one from
    `send` until its result is there.
    """

    def __init__(
        self,
        publish: PublishMany,
        partition: Callable[[Event], int],
        tasks: TaskGroup,
        seams: Seams,
        *,
        linger: float,
        max_batch: int,
        max_buffered: int,
    ) -> None:
        self._now_ms = seams.now_ms
        self._ids = IdGenerator(seams)
        self._publish = publish
        self._partition = partition
        self._tasks = tasks
        self._linger = linger
        self._max_batch = max_batch
        self._room = anyio.Semaphore(max_buffered)
        self._lanes: defaultdict[int, _Lane] = defaultdict(_Lane)
        #: All without a result, the oldest first.
        self._unsettled: dict[Sent, None] = {}
        self._closed = False

    async def send(
        self,
        payload: bytes,
        *,
        message_id: str | None = None,
        key: bytes | None = None,
        meta: Meta | None = None,
        at: dt.datetime | int | None = None,
        after: float | None = None,
        expires_at: dt.datetime | int | None = None,
        expires_after: float | None = None,
    ) -> Sent:
        """Take an event in, as `Client.publish` would; waits while too many are on their way.

        Raises:
            TypeError, InvalidArgument: as `Client.publish`.
            ConnectionLost: the publisher is closed.
        """
        event = new_event(
            payload,
            # Fixed here: a batch that is sent again in parts must not store an event twice.
            message_id=self._ids.take(1)[0] if message_id is None else message_id,
            key=key,
            meta=meta,
            at=at,
            after=after,
            expires_at=expires_at,
            expires_after=expires_after,
            now_ms=self._now_ms,
        )
        await self._room.acquire()
        if self._closed:
            self._room.release()
            raise client_closed("publisher")
        return self._take_in(Sent(event))

    def _take_in(self, sent: Sent) -> Sent:
        lane = self._lanes[self._partition(sent.event)]
        lane.waiting.append(sent)
        self._unsettled[sent] = None
        if len(lane.waiting) == 1:
            lane.full = anyio.Event()
            self._tasks.start_soon(self._send_soon, lane)
        if len(lane.waiting) >= self._max_batch:
            lane.full.set()
        return sent

    async def flush(self) -> None:
        """Return when every event taken in so far has its result, good or bad."""
        for lane in self._lanes.values():
            lane.full.set()
        for sent in list(self._unsettled):
            if not sent.done:
                await sent.settled()

    def close(self) -> None:
        """Take no more in. What was taken in goes its way, for as long as the client lives."""
        self._closed = True

    async def _send_soon(self, lane: _Lane) -> None:
        """One batch: what is here when the linger is over, or when it is full."""
        try:
            with anyio.move_on_after(self._linger):
                await lane.full.wait()
            async with lane.in_flight:
                batch = lane.waiting[: self._max_batch]
                del lane.waiting[: self._max_batch]
                if lane.waiting:  # Next in turn: what comes later must not overtake it.
                    self._tasks.start_soon(self._send_soon, lane)
                await self._send(batch)
        except BaseException:
            # The client ends, and nobody will send the rest.
            self.close()
            for sent in list(self._unsettled):
                self._settle(sent, client_closed())
            raise

    async def _send(self, batch: Sequence[Sent]) -> None:
        outcomes = await publish_each(self._publish, [sent.event for sent in batch])
        for sent, outcome in zip(batch, outcomes, strict=True):
            if not sent.done:  # else the client has ended meanwhile
                self._settle(sent, outcome)

    def _settle(self, sent: Sent, outcome: Outcome) -> None:
        sent.settle(outcome)
        self._room.release()
        del self._unsettled[sent]


def check_linger(linger: float) -> float:
    """Seconds to wait for company; raises InvalidArgument."""
    if not isinstance(linger, (int, float)) or not 0 <= linger < math.inf:
        raise InvalidArgument(f"linger must be seconds, 0 or more, not {linger!r}")
    return float(linger)
