"""The bounded buffer of events received from nodes and not yet taken by the application."""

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
    """A closable queue of deliveries from one or more nodes."""

    def __init__(self, capacity: int) -> None:
        self.credits = Credits(capacity)
        self.leases = Leases()
        self.activity = ActivityTracker()
        #: Invariant: each has an event not yet handed out; such events total `credits.buffered`.
        self._chunks: deque[Chunk] = deque()
        #: Set when deliveries end. `_failure` is the cause, or None if the application left.
        self.ended = False
        self._failure: ChronosError | None = None
        #: Set and replaced when deliveries arrive or end.
        self._changed = anyio.Event()
        #: The ack timeout of the latest deliveries.
        self._lease_s = 0.0
        #: Fires when the topic's ack timeout was shortened: leases need renewing sooner.
        self._shortened = Signal()

    def drop(self, account: NodeCredits) -> None:
        """Discard the events buffered from one node. They will be redelivered."""
        dropped = [chunk for chunk in self._chunks if chunk.attachment.account is account]
        self._chunks = deque(c for c in self._chunks if c.attachment.account is not account)
        for chunk in dropped:
            chunk.expire(chunk.handed)
            self.leases.check(chunk)
        self.credits.detach(account)

    def end(self, failure: ChronosError | None) -> None:
        """End the subscription's event queue and drop the buffered events. Idempotent."""
        if self.ended:
            return
        self.ended = True
        self._failure = failure
        for chunk in list(self._chunks):
            self.drop(chunk.attachment.account)
        self._notify()

    def receive(self, chunk: Chunk) -> None:
        """Add a batch of events received from a node to the buffer.

        Raises:
            ProtocolError: the node sent more events than flow control allowed.
        """
        self.credits.receive(chunk.attachment.account, chunk.batch.count)
        self._chunks.append(chunk)
        if chunk.lease_s < self._lease_s:
            self._shortened.fire()
        self._lease_s = chunk.lease_s
        self.leases.begin(chunk, chunk.attachment.connection.received_s)
        self._notify()

    async def arrival(self) -> bool:
        """Wait for a delivery. Return False if the subscription was closed.

        Raises:
            ChronosError: the subscription failed.
        """
        while not self._chunks:
            self.check()
            if self.ended:
                return False
            self.activity.record()
            if self.leases.stale:  # Reclaim the credits of expired leases now.
                self.leases.stale = False
                self._notify()
            await self._changed.wait()
        return True

    def take(self, limit: int) -> list[Slice]:
        """Remove and return up to `limit` buffered deliveries."""
        self.activity.record()
        taken: list[Slice] = []
        while limit and self._chunks:
            chunk = self._chunks[0]
            start = chunk.handed
            stop = min(start + limit, chunk.batch.count)
            taken.append(Slice(chunk, start, stop))
            self.credits.hand_out(chunk.attachment.account, stop - start)
            limit -= stop - start
            chunk.handed = stop
            if stop == chunk.batch.count:
                self._chunks.popleft()
        return taken

    def settle(self, slices: Sequence[Slice]) -> None:
        """Mark events as acked or nacked, freeing their flow-control credits. Idempotent."""
        self.activity.record()
        for part in slices:
            self.credits.settle(part.chunk.attachment.account, part.settle())
            self.leases.check(part.chunk)

    def extend(self, chunk: Chunk, until_s: float) -> None:
        """Record that the application extended an event's ack deadline to the time `until_s`."""
        self.activity.expect(until_s)
        self.leases.extend(chunk, until_s)

    async def wait_for_lease_check(self) -> None:
        """Sleep until the next periodic check of the ack deadlines of received events."""
        while (check_interval_s := self.leases.check_interval_s) is None:
            await self._changed.wait()
        with anyio.move_on_after(check_interval_s):
            await self._shortened.wait()

    def expire(self, now_s: float) -> None:
        """Drop buffered events whose ack deadline has passed. The node will redeliver them.

        Events that the application is processing can time out too. Their flow-control credits are
        freed only when the application waits for a new event, so a hung application gets no more.
        """
        if self._chunks:  # With an empty buffer, the application may just be waiting.
            self.activity.update(now_s, self._chunks[0].lease_s)
        waited_for = self._changed.statistics().tasks_waiting > 0
        for chunk in self.leases.expired(now_s):
            account, buffered = chunk.attachment.account, chunk in self._chunks
            if buffered:
                self._chunks.remove(chunk)
                self.credits.hand_out(account, chunk.batch.count - chunk.handed)
            if buffered or waited_for:
                self.credits.settle(account, chunk.expire(0))
                self.leases.check(chunk)

    def check(self) -> None:
        """Raise the error that ended the subscription, if any."""
        if self._failure is not None:
            # A new exception each time: several tasks may raise it.
            raise to_error(to_failed(self._failure))

    def _notify(self) -> None:
        self._changed.set()
        self._changed = anyio.Event()
