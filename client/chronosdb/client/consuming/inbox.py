"""Deliveries that have arrived and wait for the application, bounded by credits."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import anyio

from chronosdb.client.consuming.activity import ActivityTracker
from chronosdb.client.consuming.chunk import Chunk, Slice
from chronosdb.client.consuming.credits import Credits, NodeCredits
from chronosdb.client.consuming.leases import Leases
from chronosdb.client.runtime.errors import to_error, to_failed
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire.errors import ChronosError


class Inbox:
    """A queue of deliveries, of one node or of several, with an end."""

    def __init__(self, capacity: int) -> None:
        self.credits = Credits(capacity)
        self.leases = Leases()
        self.activity = ActivityTracker()
        #: Invariant: `credits.buffered` of their events are not handed out, and at least one of each.
        self._chunks: deque[Chunk] = deque()
        #: There will be no more deliveries: `_failure` says why, None: the application left.
        self.ended = False
        self._failure: ChronosError | None = None
        #: Fires, and is renewed, when deliveries arrive or end.
        self._news = anyio.Event()
        #: The ack timeout of the latest deliveries.
        self._lease_s = 0.0
        #: Fires when the topic's ack timeout was shortened: leases need renewing sooner.
        self._shortened = Signal()

    def drop(self, line: NodeCredits) -> None:
        """Forget what a node has sent and was not handed out: it is delivered again."""
        dropped = [chunk for chunk in self._chunks if chunk.attachment.line is line]
        self._chunks = deque(c for c in self._chunks if c.attachment.line is not line)
        for chunk in dropped:
            chunk.lapse(chunk.handed)
            self.leases.check(chunk)
        self.credits.detach(line)

    def end(self, failure: ChronosError | None) -> None:
        """No more deliveries. Only the first call counts."""
        if self.ended:
            return
        self.ended = True
        self._failure = failure
        for chunk in list(self._chunks):
            self.drop(chunk.attachment.line)
        self._announce()

    def receive(self, chunk: Chunk) -> None:
        """Add deliveries.

        Raises:
            ProtocolError: more than the credits allow.
        """
        self.credits.receive(chunk.attachment.line, chunk.batch.count)
        self._chunks.append(chunk)
        if chunk.lease_s < self._lease_s:
            self._shortened.fire()
        self._lease_s = chunk.lease_s
        self.leases.begin(chunk, chunk.attachment.connection.heard_s)
        self._announce()

    async def arrival(self) -> bool:
        """Wait until there is a delivery; False when the application has left.

        Raises:
            ChronosError: why there will be no more.
        """
        while not self._chunks:
            self.check()
            if self.ended:
                return False
            self.activity.show()
            if self.leases.stale:  # their credits are missed now
                self.leases.stale = False
                self._announce()
            await self._news.wait()
        return True

    def take(self, limit: int) -> list[Slice]:
        """Hand out at most `limit` of the deliveries that are there."""
        self.activity.show()
        taken: list[Slice] = []
        while limit and self._chunks:
            chunk = self._chunks[0]
            start = chunk.handed
            stop = min(start + limit, chunk.batch.count)
            taken.append(Slice(chunk, start, stop))
            self.credits.hand_out(chunk.attachment.line, stop - start)
            limit -= stop - start
            chunk.handed = stop
            if stop == chunk.batch.count:
                self._chunks.popleft()
        return taken

    def settle(self, slices: Sequence[Slice]) -> None:
        """The application has decided about these; deciding twice counts once."""
        self.activity.show()
        for part in slices:
            self.credits.settle(part.chunk.attachment.line, part.settle())
            self.leases.check(part.chunk)

    def extend(self, chunk: Chunk, until_s: float) -> None:
        """The application may work on an event until then."""
        self.activity.expect(until_s)
        self.leases.extend(chunk, until_s)

    async def until_next_look(self) -> None:
        """Wait until there are leases, and then until it is time to look at them."""
        while (pace_s := self.leases.pace_s) is None:
            await self._news.wait()
        with anyio.move_on_after(pace_s):
            await self._shortened.wait()

    def look(self, now_s: float) -> None:
        """Give up what is leased no more.

        What waits here comes again. What the application holds keeps its credit as long as there is
        other work: the credit of an event that was forgotten is missed only when the application waits
        for more, and one that hangs is not to be sent more.
        """
        if self._chunks:  # else it may be waiting
            self.activity.look(now_s, self._chunks[0].lease_s)
        waited_for = self._news.statistics().tasks_waiting > 0
        for chunk in self.leases.over(now_s):
            line, buffered = chunk.attachment.line, chunk in self._chunks
            if buffered:
                self._chunks.remove(chunk)
                self.credits.hand_out(line, chunk.batch.count - chunk.handed)
            if buffered or waited_for:
                self.credits.settle(line, chunk.lapse(0))
                self.leases.check(chunk)

    def check(self) -> None:
        """Raise why deliveries ended, if they ended by a failure."""
        if self._failure is not None:
            # A new exception each time: several tasks may raise it.
            raise to_error(to_failed(self._failure))

    def _announce(self) -> None:
        self._news.set()
        self._news = anyio.Event()
