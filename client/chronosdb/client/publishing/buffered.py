"""The buffered publisher, which batches events that are sent one at a time.

Events sent within a few milliseconds share a request and a disk sync. Each batch covers one
partition, so a failing or leaderless partition does not delay the batches of others.

The partitions share a window of bytes in flight, and `send` waits while the buffer has `BUFFER_BYTES`.
The bytes of a *stalled* partition do not count there, so that an outage does not stop the application.
"""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Final

import anyio
import anyio.lowlevel
from anyio.abc import TaskGroup

from chronosdb.client.network.transfers import Transfers
from chronosdb.client.publishing.capacity import Capacity
from chronosdb.client.publishing.failures import UnseenFailures
from chronosdb.client.publishing.hooks import deferred
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.link_estimate import LinkEstimate
from chronosdb.client.publishing.new_event import new_event
from chronosdb.client.publishing.outcomes import Outcome, PublishEach, PublishMany, publish_each
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.errors import client_closed
from chronosdb.client.runtime.seams import Seams
from chronosdb.client.runtime.signal import Signal
from chronosdb.common.arguments import as_seconds
from chronosdb.common.json_payload import NO_JSON, payload_of
from chronosdb.wire import Event
from chronosdb.wire.errors import ChronosError, InvalidArgument
from chronosdb.wire.event import Data, Duration, Key, MessageId, Meta, Time

#: Concurrent batches per partition.
_IN_FLIGHT: Final = 4
#: The unconfirmed bytes at which `send` waits, without `max_buffered_bytes`.
BUFFER_BYTES: Final = 32 * 1024 * 1024
#: How often a full buffer is checked for an outage.
_CHECK_S: Final = 0.25


class Sent:
    """A handle to a buffered event. Await it to get the `PublishResult` or raise the error."""

    def __init__(self, event: Event) -> None:
        self.event = event
        #: The size of the payload and the headers.
        self.nbytes = len(event.payload) + (_meta_bytes(event.meta) if event.meta else 0)
        #: Created by the first task that waits, because another thread may create the handle.
        self._done: anyio.Event | None = None
        self._outcome: Outcome | None = None
        #: Tells the publisher that the application has seen this event's error.
        self._on_seen: Callable[[], None] | None = None

    @property
    def done(self) -> bool:
        """Whether the publish has succeeded or failed."""
        return self._outcome is not None

    def settle(self, outcome: Outcome, on_seen: Callable[[], None] | None = None) -> None:
        """Store the result or error of this event's publish, and wake the tasks waiting for it."""
        self._outcome = outcome
        self._on_seen = on_seen
        if self._done is not None:
            self._done.set()

    async def settled(self) -> None:
        """Wait until the publish has succeeded or failed, without raising its error."""
        if self.done:
            await anyio.lowlevel.checkpoint()
            return
        if self._done is None:
            self._done = anyio.Event()
        await self._done.wait()

    async def result(self) -> PublishResult:
        """Wait until the event is on disk and return its result, or raise its `ChronosError`."""
        await self.settled()
        if isinstance(self._outcome, ChronosError):
            if self._on_seen is not None:
                self._on_seen()
                self._on_seen = None
            raise self._outcome
        assert self._outcome is not None
        return self._outcome

    def __await__(self) -> Generator[object, None, PublishResult]:
        return self.result().__await__()


def _meta_bytes(meta: object) -> int:
    """Estimate the size of headers. Invalid ones fail later, with their event."""
    items = meta.items() if isinstance(meta, Mapping) else ()
    return sum(len(part) for item in items for part in item if isinstance(part, (str, bytes)))


class _Queue:
    """The buffered events of one partition that are waiting to be published.

    A non-empty queue always has one background task that will send its next batch.
    """

    def __init__(self) -> None:
        self.waiting: list[Sent] = []
        self.full = anyio.Event()
        #: The batches in flight, with their events and bytes.
        self.batches = 0
        self.events = 0
        self.nbytes = 0
        #: Whether an outage has begun since the partition's last answer.
        self.is_stalled = False
        #: Whether its last batch has used up the timeout.
        self.has_failed = False
        #: Fires when another batch may be able to leave.
        self.changed = Signal()

    def take(self, max_events: int, max_bytes: float) -> tuple[list[Sent], int]:
        """Put the next batch in flight, with at least one event, and return it with its size."""
        sizes = list(accumulate([sent.nbytes for sent in self.waiting[:max_events]]))
        count = max(1, bisect_right(sizes, max_bytes))
        batch = self.waiting[:count]
        del self.waiting[:count]
        self.batches += 1
        self.events += count
        self.nbytes += sizes[count - 1]
        return batch, sizes[count - 1]

    def finish(self, outcomes: Sequence[Outcome], nbytes: int) -> None:
        """Record the end of a batch."""
        self.batches -= 1
        self.events -= len(outcomes)
        self.nbytes -= nbytes
        self.has_failed = isinstance(outcomes[-1], ChronosError) and outcomes[-1].retryable
        self.is_stalled = self.has_failed
        self.changed.fire()


class BufferedPublisher:
    """A publisher that batches events, created by `Client.publisher`. Tasks may share it.

    An event counts against the buffer's limits from `send` until its result arrives.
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
        topic: str = "",
        each: PublishEach = publish_each,
        max_buffered_bytes: int | None = None,
        transfers: Transfers | None = None,
    ) -> None:
        self._now_ms = seams.now_ms
        self._ids = IdGenerator(seams)
        self._topic = topic
        self._publish = partial(each, publish)
        self._partition = partition
        self._tasks = tasks
        self._linger = linger
        self._max_batch = max_batch
        self._capacity = Capacity(max_buffered, max_buffered_bytes or BUFFER_BYTES)
        self._grows_in_outage = max_buffered_bytes is None
        self._transfers = transfers or Transfers()
        self._link = LinkEstimate()
        self._batches = 0
        self._is_watching = False
        self._queues: defaultdict[int, _Queue] = defaultdict(_Queue)
        #: Events without a result, oldest first, with their queues.
        self._unsettled: dict[Sent, _Queue] = {}
        self._failures = UnseenFailures()
        self._closed = False

    async def send(
        self,
        payload: Data | None = None,
        *,
        json: object = NO_JSON,
        message_id: MessageId | None = None,
        key: Key | None = None,
        meta: Meta | None = None,
        at: Time | None = None,
        after: Duration | None = None,
        expires_at: Time | None = None,
        expires_after: Duration | None = None,
    ) -> Sent:
        """Buffer an event and return a handle to its result. Waits while the buffer is full.

        The arguments are those of `Client.publish`.

        Raises:
            TypeError, InvalidArgument: as `Client.publish`.
            ConnectionLost: the publisher is closed.
        """
        sent = self._prepare(
            payload_of(payload, json),
            message_id=message_id,
            key=key,
            meta=meta,
            at=at,
            after=after,
            expires_at=expires_at,
            expires_after=expires_after,
        )
        await self._add(sent)
        return sent

    def _prepare(
        self,
        payload: bytes,
        *,
        message_id: MessageId | None,
        key: Key | None,
        meta: Meta | None,
        at: Time | None,
        after: Duration | None,
        expires_at: Time | None,
        expires_after: Duration | None,
    ) -> Sent:
        """Check the arguments of `send`, and run the publish hooks. Thread-safe."""
        event = new_event(
            payload,
            # Assign the id now, so that retrying parts of a batch cannot store an event twice.
            message_id=self._ids.following() if message_id is None else message_id,
            key=key,
            meta=meta,
            at=at,
            after=after,
            expires_at=expires_at,
            expires_after=expires_after,
            now_ms=self._now_ms,
        )
        return Sent(deferred(self._topic, event))

    async def _add(self, sent: Sent) -> None:
        """Wait until the buffer has room, and add an event."""
        await self._capacity.acquire(sent)
        if self._closed:
            self._capacity.release(sent)
            raise client_closed("publisher")
        self._enqueue(sent)

    def _reserve(self, sent: Sent) -> bool:
        """Try to reserve room for an event, which `_enqueue` must then add. Thread-safe."""
        return not self._closed and self._capacity.try_acquire(sent)

    def _abandon(self, sent: Sent) -> None:
        """Free the room of an event whose thread was interrupted, unless it was added."""
        if sent not in self._unsettled:
            self._capacity.release(sent)

    def _enqueue(self, sent: Sent) -> None:
        if self._closed:  # Since another thread reserved the room.
            self._settle(sent, client_closed("publisher"))
            return
        queue = self._queues[self._partition(sent.event)]
        queue.waiting.append(sent)
        self._unsettled[sent] = queue
        if len(queue.waiting) == 1:
            queue.full = anyio.Event()
            self._tasks.start_soon(self._send_soon, queue)
        if len(queue.waiting) >= self._max_batch:
            queue.full.set()
        if queue.is_stalled and self._grows_in_outage:
            self._capacity.exempt(sent)
        if self._capacity.lacks_bytes:
            self._stop_lingering()
            if self._grows_in_outage and not self._is_watching:
                self._is_watching = True
                self._tasks.start_soon(self._watch_full_buffer)

    def _stop_lingering(self) -> None:
        for queue in self._queues.values():
            queue.full.set()

    async def _watch_full_buffer(self) -> None:
        """Look for an outage, for as long as the limit on bytes is reached."""
        while self._capacity.lacks_bytes and not self._closed:
            if self._batches and self._link.is_stalled(self._transfers.crawled_s):
                self._stall()
            await anyio.sleep(_CHECK_S)
        self._is_watching = False

    def _stall(self) -> None:
        """Stop counting the bytes of the partitions that have unconfirmed events."""
        for sent, queue in self._unsettled.items():
            queue.is_stalled = True
            self._capacity.exempt(sent)

    async def flush(self) -> None:
        """Send all buffered events, and wait until each has succeeded or failed.

        Raises:
            ChronosError: events failed, and neither their handles nor an earlier flush raised the
                errors. `details["failed"]` counts them and `details["message_ids"]` lists them.
        """
        await self._drain()
        self._raise_failures()

    async def finish(self) -> UnseenFailures:
        """Send all buffered events at the end of the block, and return the unseen failures.

        The application can still read those from its handles. If it has dropped the handle of a
        failed event, the failures are raised here instead.
        """
        await self._drain()
        if self._failures.has_discarded:
            self._raise_failures()
        return self._failures

    async def _drain(self) -> None:
        """Send all buffered events without lingering, and wait for their outcomes."""
        self._stop_lingering()
        await _settled(list(self._unsettled))
        await anyio.lowlevel.checkpoint()  # Let tasks that await a handle see its error first.

    def _raise_failures(self) -> None:
        failures, self._failures = self._failures, UnseenFailures()
        failures.check()

    def close(self) -> None:
        """Reject further events. Buffered events are still sent while the client is open."""
        self._closed = True
        self._failures.close()

    async def _send_soon(self, queue: _Queue) -> None:
        """Send one batch once it is full or the linger time has passed."""
        try:
            with anyio.move_on_after(self._linger):
                await queue.full.wait()
            while queue.batches >= _IN_FLIGHT or queue.nbytes >= self._share(queue):
                await queue.changed.wait()
            await self._send(queue)
        except BaseException:
            # The client is closing, so fail all remaining events.
            self._closed = True
            # The exception's traceback keeps the handles alive, so their finalizers would not set
            # this.
            self._failures.has_discarded |= bool(self._unsettled)
            for sent in list(self._unsettled):
                self._settle(sent, client_closed())
            raise

    def _share(self, queue: _Queue, most: float = 1.0) -> float:
        """Return a partition's bytes of the window: by its events, but at least an equal part."""
        if queue.has_failed:
            return math.inf  # Small batches would each wait for their own timeout.
        part = (len(queue.waiting) + queue.events) / max(1, len(self._unsettled))
        return self._link.window * min(most, max(part, 1 / len(self._queues)))

    async def _send(self, queue: _Queue) -> None:
        batch, nbytes = queue.take(self._max_batch, self._share(queue, 1 / _IN_FLIGHT))
        if queue.waiting:  # Schedule the remainder now to preserve order.
            self._tasks.start_soon(self._send_soon, queue)
        if not self._batches:
            self._link.begin()
        sent_s = anyio.current_time()
        self._batches += 1
        outcomes = await self._publish([sent.event for sent in batch])
        self._batches -= 1
        queue.finish(outcomes, nbytes)
        if not queue.has_failed:
            self._link.confirm(nbytes, sent_s)
        self._settle_all(batch, outcomes)
        # An error's traceback can reach this stack frame, and must not keep the handles alive.
        batch.clear()

    def _settle_all(self, batch: Sequence[Sent], outcomes: Sequence[Outcome]) -> None:
        for sent, outcome in zip(batch, outcomes, strict=True):
            if not sent.done:  # Closing the client may have failed it already.
                self._settle(sent, outcome)

    def _settle(self, sent: Sent, outcome: Outcome) -> None:
        if isinstance(outcome, ChronosError):
            sent.settle(outcome, self._failures.add(sent, sent.event.message_id, outcome))
        else:
            sent.settle(outcome)
        self._capacity.release(sent)
        self._unsettled.pop(sent, None)


async def _settled(handles: list[Sent]) -> None:
    """Wait until each of `handles` has its outcome.

    This is a separate function so that no loop variable keeps a handle alive afterwards. A handle's
    finalizer is how we learn that the application has dropped it.
    """
    for sent in handles:
        if not sent.done:
            await sent.settled()


def check_linger(linger: Duration) -> float:
    """Validate a linger time and return it in seconds, or raise InvalidArgument."""
    seconds = as_seconds("linger", linger)
    if not isinstance(seconds, (int, float)) or not 0 <= seconds < math.inf:
        raise InvalidArgument(f"linger must be 0 or more seconds, not {linger!r}")
    return float(seconds)
