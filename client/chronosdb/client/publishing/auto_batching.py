"""Automatic batching of concurrent `publish` calls into one request per partition.

If few requests are in flight, an event is sent immediately. Otherwise events are collected until a
response arrives or a short timeout passes. A slow or rejected request is retried in a background
task. Batching matters because each request costs about as much as twenty events.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final, cast

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.cluster import Cluster, SentRequest
from chronosdb.client.publishing.columns import (
    FRAME_BYTES,
    FRAME_EVENTS,
    columns_of,
    picked,
)
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.outcomes import Outcome, publish_each
from chronosdb.client.publishing.publisher import Destination, FirstAttempt, results
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.errors import client_closed
from chronosdb.client.runtime.signal import event_factory
from chronosdb.wire import Event, Row
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.errors import ChronosError, InvalidArgument
from chronosdb.wire.meta import encode_meta
from chronosdb.wire.single import encode_single

#: Roughly the longest time that events wait behind earlier frames, whose leader may have failed. It
#: must exceed a busy node's usual response time, because each slow frame gets a task of its own.
_MAX_WAIT_S: Final = 0.025
#: The most frames in flight per partition. With only one, an event would often wait for two
#: commits.
_IN_FLIGHT_MAX: Final = 2


class _EventFrame:
    """A batch of events sent in one publish request.

    Invariant: `outcomes` is empty until the request completes, then has a result or error per
    event.
    """

    __slots__ = (
        "cancelled",
        "done",
        "events",
        "nbytes",
        "open",
        "outcomes",
        "scope",
        "sent",
        "sent_request",
        "to",
    )

    def __init__(self, to: Destination, done: anyio.Event) -> None:
        self.to = to
        self.events: list[Event] = []
        self.nbytes = 0
        #: True until the frame is full or has been encoded.
        self.open = True
        #: The first attempt, once it has been queued.
        self.sent_request: SentRequest | None = None
        self.outcomes: Sequence[Outcome] = ()
        self.done = done
        #: The `id()` of each event whose caller was cancelled. Retries omit these events: the
        #: caller may have looked one up and found it missing, and it must not appear later. Frames
        #: that are split off this one share the set.
        self.cancelled: set[int] = set()
        #: Indices of the events in the last attempt.
        self.sent: Sequence[int] = ()
        #: The cancel scope of the retry task, if any.
        self.scope: anyio.CancelScope | None = None

    def add(self, event: Event) -> int:
        """Append `event` to this batch, and return its index in the batch."""
        self.events.append(event)
        self.nbytes += len(event.payload)
        self.open = self.nbytes < FRAME_BYTES and len(self.events) < FRAME_EVENTS
        return len(self.events) - 1

    def mark_cancelled(self, index: int) -> None:
        """Record that the caller publishing event `index` was cancelled."""
        self.cancelled.add(id(self.events[index]))
        self.stop_if_abandoned()

    def stop_if_abandoned(self) -> None:
        """Stop retrying this batch if every `publish` call waiting for it was cancelled."""
        if self.scope is not None and len(self.cancelled) == len(self.events):
            self.scope.cancel()

    def end(self, outcomes: Sequence[Outcome]) -> None:
        """Finish this batch: store each event's result or error, and wake the waiting publishers.

        If `outcomes` is empty, every event fails with the error "the client is closed".
        """
        self.outcomes = outcomes or [client_closed() for _ in self.events]
        self.done.set()


class _Queue:
    """One partition's publish queue: its newest batch and a count of the batches in flight."""

    __slots__ = ("frame", "in_flight")

    def __init__(self, frame: _EventFrame) -> None:
        #: The newest frame.
        self.frame = frame
        #: The number of frames that the next one waits for.
        self.in_flight = 0


class AutoBatcher:
    """A batcher that combines concurrent `publish` calls into one request per partition."""

    def __init__(self, cluster: Cluster, tasks: TaskGroup, ids: IdGenerator) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._ids = ids
        self._new_event = event_factory()
        #: Invariant: each queue has a frame in flight.
        self._queues: dict[Destination, _Queue] = {}
        #: Frames in flight without a retry task. Invariant: `_watch` runs while there are any.
        self._in_flight: dict[_EventFrame, None] = {}
        self._watched = False

    async def publish(self, to: Destination, event: Event) -> PublishResult:
        """Publish an event that already has an id. Errors are as for `Client.publish`."""
        if self._cluster.closed:
            raise client_closed()
        queue = self._queues.get(to)
        if queue is None:
            queue = self._queues[to] = _Queue(_EventFrame(to, self._new_event()))
        elif not queue.frame.open:
            queue.frame = _EventFrame(to, self._new_event())
        frame = queue.frame
        index = frame.add(event)
        if frame not in self._in_flight and (queue.in_flight < _IN_FLIGHT_MAX or not frame.open):
            self._send(frame, queue)
        try:
            await frame.done.wait()
        except BaseException:
            frame.mark_cancelled(index)
            raise
        outcome = frame.outcomes[index]
        if isinstance(outcome, ChronosError):
            raise outcome
        return outcome

    async def finish(self, first: FirstAttempt, event: Event) -> PublishResult:
        """Wait for the response to a publish of `event`, and retry it as needed."""
        frame = _EventFrame(first.to, self._new_event())
        frame.sent = [frame.add(event)]
        frame.sent_request = first.sent_request
        return (await self._finish(frame))[0]

    # ---- fast path ---------------------------------------------------------------------------

    def _send(self, frame: _EventFrame, queue: _Queue) -> None:
        """Queue a frame's first attempt. More events can join it until the writer encodes it."""
        queue.in_flight += 1
        self._in_flight[frame] = None
        connection = self._cluster.open(frame.to.partition)
        if connection is None:
            self._start_retry(frame)
            return
        reply = connection.send_deferred(partial(self._request, frame))
        frame.sent_request = connection, reply
        reply.then(partial(self._on_response, frame))
        # Start the watcher last, so that the connection's writer runs before the new task.
        if not self._watched:
            self._watched = True
            self._tasks.start_soon(self._watch)

    def _request(self, frame: _EventFrame, request: int) -> m.Publish:
        """Build the publish request for a batch, just before it is sent.

        No more events can be added to the batch afterwards.
        """
        frame.open = False
        (topic, partition), partitions, acks = frame.to
        frame.sent = range(len(frame.events))
        if frame.cancelled:
            frame.sent = [i for i in frame.sent if id(frame.events[i]) not in frame.cancelled]
            if not frame.sent:
                raise InvalidArgument("all publishes in this batch were cancelled")
        if len(frame.events) == 1:
            batch = encode_single(row_of(frame.events[0]))
        else:
            batch = columns_of(frame.events, self._ids).encode(frame.sent)
        return m.Publish(request, topic, partition, memoryview(batch), acks, partitions)

    def _on_response(self, frame: _EventFrame, response: m.Answer) -> None:
        """Finish a frame if all its events were newly stored, or else hand it to a retry task."""
        if frame not in self._in_flight:
            return  # The retry task handles the response.
        if isinstance(response, m.Published) and not response.duplicates:
            frame.end(_results(frame, response))
            self._release(frame)
        else:
            self._start_retry(frame)

    def _release(self, frame: _EventFrame) -> None:
        """Stop counting a batch as in flight, so that its partition's next batch can be sent."""
        frame.open = False
        del self._in_flight[frame]
        queue = self._queues[frame.to]
        queue.in_flight -= 1
        is_waiting = queue.frame.open and queue.frame not in self._in_flight
        if is_waiting and queue.in_flight < _IN_FLIGHT_MAX:
            self._send(queue.frame, queue)
        elif not queue.in_flight:
            del self._queues[frame.to]

    # ---- slow path ---------------------------------------------------------------------------

    async def _watch(self) -> None:
        """Hand frames that stay in flight too long to retry tasks, so that later ones can go."""
        while slow := list(self._in_flight):
            await anyio.sleep(_MAX_WAIT_S)
            for frame in slow:
                if frame in self._in_flight:
                    self._start_retry(frame)
        self._watched = False

    def _start_retry(self, frame: _EventFrame) -> None:
        """Hand a slow or failed batch to a background task that retries it until the deadline."""
        if self._cluster.closed:
            frame.end(())
        else:
            self._tasks.start_soon(self._retry, frame)
        self._release(frame)

    async def _retry(self, frame: _EventFrame) -> None:
        """Finish a frame in its own task, splitting it if the node rejects some of its events."""
        outcomes: Sequence[Outcome] = ()
        try:
            with anyio.CancelScope() as frame.scope:
                frame.stop_if_abandoned()
                store = partial(self._store, frame)
                outcomes = await publish_each(store, frame.events, self._finish(frame))
        finally:
            frame.end(outcomes)

    async def _finish(self, frame: _EventFrame) -> list[PublishResult]:
        make_request = partial(self._request, frame)
        partition = frame.to.partition
        return _results(
            frame,
            await self._cluster.finish(partition, make_request, frame.sent_request, m.Published),
        )

    async def _store(self, whole: _EventFrame, events: Sequence[Event]) -> list[PublishResult]:
        """Publish part of a rejected batch again as a separate request, and return the results."""
        frame = _EventFrame(whole.to, self._new_event())
        frame.events += events
        frame.cancelled = whole.cancelled
        return await self._finish(frame)


def row_of(event: Event) -> Row:
    """Convert an event that has an id to a row of a batch."""
    assert event.message_id is not None
    due_ms = event.schedule_ts
    return Row(
        event.message_id.encode(),
        NOW if due_ms is None else due_ms,
        event.key or b"",
        encode_meta(event.meta),
        event.payload,
        RELATIVE if event.relative or due_ms is None else 0,
        event.expires_ts,
    )


def _results(frame: _EventFrame, response: m.Published) -> list[PublishResult]:
    """Return one result per event of a frame, including events left out of the request."""
    names = cast("list[str]", [event.message_id for event in picked(frame.events, frame.sent)])
    found = results(names, frame.to.partition.number, response)
    if len(found) == len(frame.events):
        return found
    by_index = dict(zip(frame.sent, found, strict=True))
    # Cancelled callers get a placeholder, which they never read.
    return [by_index.get(i, found[0]) for i in range(len(frame.events))]
