"""Keeps a buffered publisher's batches in order when they are retried (guarantee I6).

A node handles the publishes of one connection in order. So a batch may follow unanswered ones on
their connection. Once one of those has failed, only the oldest batch is sent or retried.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import TypeVar

import anyio

from chronosdb.client.network.cluster import Cluster, SentRequest
from chronosdb.client.network.connection import Connection, RequestFactory
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.outcomes import PublishMany
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.errors import to_failed
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import Event
from chronosdb.wire import messages as m

R = TypeVar("R", bound=m.Message)
T = TypeVar("T")


@dataclass(slots=True)
class _Pipeline:
    """The unfinished batches of one partition, oldest first."""

    batches: list[OrderedBatch] = field(default_factory=list)
    #: Fires when a batch has sent its last request, and when it ends.
    changed: Signal = field(default_factory=Signal)
    #: When a request last succeeded.
    progress_s: float = -inf


class OrderedBatch:
    """The `Sequencer` of one batch. A batch has several requests if it is large, or after a split."""

    def __init__(self, cluster: Cluster, pipeline: _Pipeline) -> None:
        self._cluster = cluster
        self._pipeline = pipeline
        self._began_s = anyio.current_time()
        self._partitions = 0
        self._first_attempts: list[tuple[Partition, SentRequest | None]] = []
        self._is_sent = False

    def track(self, requests: Iterable[T], partitions: int) -> Iterator[T]:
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
        self, partition: Partition, send: Callable[[Connection], SentRequest]
    ) -> SentRequest | None:
        """Make a request's first attempt once it cannot overtake another, or leave it to `finish`."""
        batches = self._pipeline.batches
        while not all(one.admits_next(self._partitions) for one in batches[: batches.index(self)]):
            await self._pipeline.changed.wait()
        connection = self._cluster.open(partition) if self._needs_no_retry() else None
        first = None if connection is None else send(connection)
        self._first_attempts.append((partition, first))
        return first

    async def finish(
        self,
        partition: Partition,
        make_request: RequestFactory,
        first: SentRequest | None,
        expected: type[R],
    ) -> R:
        """Wait for the earlier batches, and then do as `Cluster.finish`.

        Waiting counts towards the timeout unless they succeed, so timeouts do not add up.
        """
        pipeline = self._pipeline
        has_waited = not self.is_oldest
        while not self.is_oldest:
            await pipeline.changed.wait()
        if has_waited and first and (error := self._cluster.deposed_error(partition, *first)):
            # Otherwise each batch in turn would wait for the former leader.
            first = first[0], ResponseFuture(0)
            first[1].resolve(to_failed(error))
        spent_s = anyio.current_time() - max(self._began_s, pipeline.progress_s)
        response = await self._cluster.finish(partition, make_request, first, expected, spent_s)
        pipeline.progress_s = anyio.current_time()
        return response

    def admits_next(self, partitions: int) -> bool:
        """Tell whether a batch for that many partitions would arrive after this one if sent now."""
        return self._is_sent and partitions == self._partitions and self._needs_no_retry()

    def _needs_no_retry(self) -> bool:
        """Tell whether each request so far went to the current leader, and has not failed."""
        return all(
            first is not None
            and first[0] is self._cluster.open(partition)
            and not isinstance(first[1].response, m.Failed)
            for partition, first in self._first_attempts
        )


def in_order(
    cluster: Cluster,
    publish: Callable[..., Awaitable[list[PublishResult]]],
    partition_of: Callable[[Event], int],
) -> PublishMany:
    """Wrap `publish`, which takes an `order`, so that the calls for a partition keep their order."""
    pipelines = defaultdict[int, _Pipeline](_Pipeline)

    async def publish_batch(events: Sequence[Event]) -> list[PublishResult]:
        pipeline = pipelines[partition_of(events[0])]
        pipeline.batches.append(batch := OrderedBatch(cluster, pipeline))
        try:
            return await publish(events, order=batch)
        finally:
            pipeline.batches.remove(batch)
            pipeline.changed.fire()

    return publish_batch
