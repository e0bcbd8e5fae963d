"""Merging of per-partition replay streams in time order, with ties broken by partition number."""

import heapq
from collections.abc import Iterable

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.replay.event import ReplayChunk
from chronosdb.client.replay.source import Source, Wakeup, open_all


class Merge:
    """A k-way merge of per-partition replay streams (sources) by event time.

    A `strict` merge waits for the next event of every source, which guarantees time order.
    Otherwise it returns the earliest event received so far.
    """

    def __init__(
        self, cluster: Cluster, sources: Iterable[Source], wakeup: Wakeup, *, strict: bool
    ) -> None:
        self._cluster = cluster
        self._wakeup = wakeup
        self._strict = strict
        #: Sources by the time of their next event. Invariant: each source is here, in `_unknown`,
        #: or has ended.
        self._heap: list[tuple[int, int, Source]] = []
        #: Sources that had no buffered event when last checked.
        self._unknown = list(sources)

    def ready(self) -> Source | None:
        """Return the per-partition stream that holds the next event in time order, without waiting.

        Return None if no event is ready.

        Raises:
            ChronosError: a stream failed.
        """
        if self._unknown:
            self._poll()
        if not self._heap or (self._strict and self._unknown):
            return None
        return self._heap[0][-1]

    async def next(self) -> Source | None:
        """Wait until the next event in time order is known; return the stream that holds it.

        There is one stream per partition. Return None once all streams have ended.

        Raises:
            ChronosError: a stream failed or could not be opened.
        """
        while (source := self.ready()) is None:
            if not self._unknown:
                return None
            closed = [source for source in self._unknown if source.closed]
            if closed:
                await open_all(self._cluster, closed)
            else:
                await self._wakeup.wait()
        return source

    def take(self) -> tuple[ReplayChunk, int]:
        """Remove the earliest buffered event, and return it as (batch, index within the batch)."""
        source = self._heap[0][-1]
        taken = source.take()
        if not source.has_head:
            heapq.heappop(self._heap)
            self._unknown.append(source)
        else:
            heapq.heapreplace(self._heap, _entry(source))
        return taken

    def _poll(self) -> None:
        unknown: list[Source] = []
        for source in self._unknown:
            if source.has_head:
                heapq.heappush(self._heap, _entry(source))
            elif not source.has_ended():
                unknown.append(source)
        self._unknown = unknown


def _entry(source: Source) -> tuple[int, int, Source]:
    return source.time_ms, source.partition, source
