"""The iterator that `Client.tail` yields."""

import math
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple, Self

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.replay.event import ReplayedEvent
from chronosdb.client.replay.merge import Merge
from chronosdb.client.replay.options import ReplayOptions
from chronosdb.client.replay.source import Source, Wakeup, after_split, ahead_bytes, fix_end_points
from chronosdb.client.runtime.errors import client_closed, to_error, to_failed
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.topics import Topics
from chronosdb.common.arguments import span_ms
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_DELAY_MS, MAX_REPLAYS
from chronosdb.wire.messages.replay import NO_CUT

#: The pause after a failure to reopen the streams.
_RETRY_S: Final = 0.2


class Tail:
    """An async iterator of the events that fire after `Client.tail` is entered.

    It waits through outages, and then continues without a gap.
    """

    def __init__(self, options: ReplayOptions) -> None:
        self._options = options
        self._scope = anyio.CancelScope()
        #: The event that was read from the streams and not yet returned, if any.
        self._next: deque[ReplayedEvent] = deque()
        self._changed = Signal()
        self._ended = False
        self._failure: ChronosError | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ReplayedEvent:
        if (event := await self.receive()) is None:
            raise StopAsyncIteration
        return event

    async def receive(self, timeout: Duration | None = None) -> ReplayedEvent | None:  # noqa: ASYNC109
        """Return the next event, or None after `timeout` seconds or once the block has ended.

        Raises:
            NotFound: the topic was deleted, or retention deleted events before they were read.
        """
        wait_s = math.inf if timeout is None else span_ms("timeout", timeout, MAX_DELAY_MS) / 1000
        with anyio.move_on_after(wait_s):
            while not (self._next or self._ended):
                await self._changed.wait()
        if self._next:
            self._changed.fire()
            return self._next.popleft()
        if self._failure is not None:
            raise to_error(to_failed(self._failure))
        return None

    async def _read(self, cluster: Cluster, next_stream: Callable[[], int], at: _Streams) -> None:
        """Pass events from the streams to `receive`, one at a time, until the tail ends."""
        try:
            with self._scope:
                while True:
                    try:
                        return await self._pass_on(cluster, at)
                    except Conflict as error:
                        count, places = after_split(at.sources, error)
                    at = _streams(self._options, next_stream, count)
                    for source in at.sources:
                        source.follow_from(places[source.partition])
        except ChronosError as error:
            self._failure = error
        finally:
            self._ended = True
            self._changed.fire()
            for source in at.sources:
                source.close()

    async def _pass_on(self, cluster: Cluster, at: _Streams) -> None:
        merge = Merge(cluster, at.sources, at.wakeup, strict=False)
        while source := await _next_source(merge):
            places = {one.partition: one.place or one.first for one in at.sources}
            self._next.append(ReplayedEvent(*merge.take(), self._options, source.first, places))
            self._changed.fire()
            while self._next:
                await self._changed.wait()


class _Streams(NamedTuple):
    sources: list[Source]
    wakeup: Wakeup


def _streams(options: ReplayOptions, next_stream: Callable[[], int], partitions: int) -> _Streams:
    """Return a closed source for each partition. Raises InvalidArgument if there are too many."""
    if partitions > MAX_REPLAYS:
        raise InvalidArgument(
            f"a tail reads at most {MAX_REPLAYS} partitions, and topic {options.topic!r} has"
            f" {partitions}: consume it with start='latest'"
        )
    wakeup = Wakeup()
    ahead = ahead_bytes(partitions)
    sources = [
        Source(options, number, None, next_stream=next_stream, wakeup=wakeup, ahead_bytes=ahead)
        for number in range(partitions)
    ]
    return _Streams(sources, wakeup)


@asynccontextmanager
async def open_tail(
    cluster: Cluster,
    topics: Topics,
    tasks: TaskGroup,
    next_stream: Callable[[], int],
    options: ReplayOptions,
) -> AsyncIterator[Tail]:
    """Ask the leaders where their partitions end now, and yield a `Tail` that starts there."""

    async def find_ends(partitions: int) -> _Streams:
        streams = _streams(options, next_stream, partitions)
        await fix_end_points(cluster, streams.sources)
        return streams

    at = await topics.read_all(options.topic, find_ends)
    if cluster.closed:
        raise client_closed()
    for source in at.sources:
        source.follow_from(m.ReplayPlace(NO_CUT, source.first.until, 0, source.first.topic))
    tail = Tail(options)
    tasks.start_soon(tail._read, cluster, next_stream, at)  # noqa: SLF001
    try:
        yield tail
    finally:
        tail._scope.cancel()  # noqa: SLF001


async def _next_source(merge: Merge) -> Source | None:
    """Wait for the source that has the next event, retrying through outages without limit."""
    while True:
        try:
            return await merge.next()
        except ChronosError as error:
            if not error.retryable:
                raise
        await anyio.sleep(_RETRY_S)
