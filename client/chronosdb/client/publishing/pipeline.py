"""Keeps pipelined publishes in order when they are refused or retried (guarantee I6).

A request may follow unanswered ones on their connection, as a `PublishInOrder`: if the node refuses
one, it refuses those behind it too. After a failure, only the oldest request is sent or retried, and
a batch stays the oldest until each of its events has an outcome.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final, TypeAlias

import anyio

from chronosdb.client.network.cluster import Cluster, Send, SentRequest
from chronosdb.client.network.connection import RequestFactory
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.outcomes import Outcome, PublishEach, publish_each
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.errors import to_failed
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import Event
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Overloaded
from chronosdb.wire.messages.events import OUT_OF_ORDER

#: A `PublishMany` that takes an `order`.
_Publish: TypeAlias = Callable[..., Awaitable[list[PublishResult]]]

#: A batch keeps this part of its timeout behind one that was refused for all of it, because the
#: node may well accept this one.
_LAST_CHANCE: Final = 0.1


@dataclass(slots=True)
class _Pipeline:
    """The unfinished batches of one partition, oldest first."""

    stream: int
    #: The last `sequence` by partition. There are several partitions after a split.
    sequences: Counter[Partition] = field(default_factory=Counter)
    batches: list[OrderedBatch] = field(default_factory=list)
    #: Fires when a batch has sent its last request, and when it ends.
    changed: Signal = field(default_factory=Signal)
    #: The time before which waiting does not count towards a timeout.
    progress_s: float = -inf


class OrderedBatch:
    """The `Sequencer` of one batch. A batch has several requests if it is large, or after a split."""

    def __init__(self, cluster: Cluster, pipeline: _Pipeline) -> None:
        self._cluster = cluster
        self._pipeline = pipeline
        self._began_s = anyio.current_time()
        self._partitions = 0
        #: Those of the requests that have not succeeded yet.
        self._first_attempts = deque[tuple[Partition, SentRequest | None]]()
        self._is_sent = False
        self._has_failed = False
        pipeline.batches.append(self)

    async def publish(self, publish: _Publish, events: Sequence[Event]) -> list[PublishResult]:
        """Publish the batch's events, or some of them after the batch was refused."""
        try:
            return await publish(events, order=self)
        except ChronosError:
            self._has_failed = True
            raise

    def track[T](self, requests: Iterable[T], partitions: int) -> Iterator[T]:
        """Yield the requests for a topic of that many partitions, then let the next batch follow."""
        self._partitions = partitions
        self._began_s = anyio.current_time()
        yield from requests
        self._is_sent = True
        self._pipeline.changed.fire()

    @property
    def is_oldest(self) -> bool:
        """Whether all earlier batches have ended."""
        return self._pipeline.batches[0] is self

    async def start(
        self, partition: Partition, make_request: RequestFactory, send: Send
    ) -> SentRequest | None:
        """Make a request's first attempt once it cannot overtake another, or leave it to `finish`."""
        batches = self._pipeline.batches
        while not all(one.admits_next(self._partitions) for one in batches[: batches.index(self)]):
            await self._pipeline.changed.wait()
        connection = self._cluster.open(partition) if self.can_be_followed() else None
        if connection is not None:
            self._pipeline.sequences[partition] += 1
            follows = any(one.awaits(partition) for one in batches)
            place = self._pipeline.stream, self._pipeline.sequences[partition], follows
            make_request = partial(_request_in_order, make_request, place)
        first = None if connection is None else send(make_request, connection)
        self._first_attempts.append((partition, first))
        return first

    async def finish[R: m.Message](
        self,
        partition: Partition,
        make_request: RequestFactory,
        first: SentRequest | None,
        expected: type[R],
    ) -> R:
        """Wait for the earlier batches, and then do as `Cluster.finish`.

        Waiting counts towards the timeout unless they get a final answer, so timeouts do not add up.
        """
        pipeline = self._pipeline
        has_waited = not self.is_oldest
        while not self.is_oldest:
            await pipeline.changed.wait()
        if has_waited and first and (error := self._cluster.deposed_error(partition, *first)):
            # Otherwise each batch in turn would wait for the former leader.
            first = first[0], ResponseFuture(0)
            first[1].resolve(to_failed(error))
        if first and isinstance(reply := first[1].response, m.Failed):
            first = None if OUT_OF_ORDER in reply.details else first  # That needs no backoff.
        spent_s = anyio.current_time() - max(self._began_s, pipeline.progress_s)
        try:
            response = await self._cluster.finish(partition, make_request, first, expected, spent_s)
        except ChronosError as error:
            self._has_failed = True
            if not error.retryable:
                pipeline.progress_s = anyio.current_time()
            elif isinstance(error, Overloaded):
                used_s = (1 - _LAST_CHANCE) * self._cluster.retry.timeout_s
                pipeline.progress_s = anyio.current_time() - used_s
            raise
        pipeline.progress_s = anyio.current_time()
        self._first_attempts.popleft()
        return response

    def admits_next(self, partitions: int) -> bool:
        """Tell whether a batch for that many partitions would arrive after this one if sent now."""
        return self._is_sent and partitions == self._partitions and self.can_be_followed()

    def awaits(self, partition: Partition) -> bool:
        """Tell whether the batch has an unfinished request for a partition."""
        return any(one == partition for one, _ in self._first_attempts)

    def can_be_followed(self) -> bool:
        """Tell whether each request so far is in the current leader's stream, and has not failed."""
        return not self._has_failed and all(
            first is not None
            and first[0] is self._cluster.open(partition)
            and not isinstance(first[1].response, m.Failed)
            for partition, first in self._first_attempts
        )


def _request_in_order(
    make_publish: RequestFactory, place: tuple[int, int, bool], number: int
) -> m.PublishInOrder:
    plain = make_publish(number)
    assert isinstance(plain, m.Publish)
    fields = plain.topic, plain.partition, plain.batch, plain.acks, plain.partitions
    return m.PublishInOrder(number, *fields, *place)


def lone_batch(cluster: Cluster) -> OrderedBatch:
    """Return a batch that only keeps its own requests in order."""
    return OrderedBatch(cluster, _Pipeline(next(cluster.stream_ids)))


def in_order(cluster: Cluster, partition_of: Callable[[Event], int]) -> PublishEach:
    """Return a `publish_each` whose calls for a partition keep their order."""
    pipelines = defaultdict[int, _Pipeline](lambda: _Pipeline(next(cluster.stream_ids)))

    async def publish_batch(publish: _Publish, events: Sequence[Event]) -> list[Outcome]:
        pipeline = pipelines[partition_of(events[0])]
        batch = OrderedBatch(cluster, pipeline)
        try:
            return await publish_each(partial(batch.publish, publish), events)
        finally:
            pipeline.batches.remove(batch)
            pipeline.changed.fire()

    return publish_batch
