"""The iterator that `Client.tail` yields."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final, Self

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.replay.event import ReplayedEvent
from chronosdb.client.replay.merge import Merge
from chronosdb.client.replay.options import ReplayOptions
from chronosdb.client.replay.source import Source, Wakeup, ahead_bytes, fix_end_points
from chronosdb.client.runtime.errors import client_closed, to_error, to_failed
from chronosdb.client.runtime.signal import Signal
from chronosdb.common.arguments import span_ms
from chronosdb.wire.errors import ChronosError, InvalidArgument
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_DELAY_MS, MAX_REPLAYS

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

    async def _read(self, merge: Merge, sources: Sequence[Source]) -> None:
        """Pass events from the streams to `receive`, one at a time, until the tail ends."""
        try:
            with self._scope:
                while source := await _next_source(merge):
                    places = {one.partition: one.place or one.first for one in sources}
                    event = ReplayedEvent(*merge.take(), self._options, source.first, places)
                    self._next.append(event)
                    self._changed.fire()
                    while self._next:
                        await self._changed.wait()
        except ChronosError as error:
            self._failure = error
        finally:
            self._ended = True
            self._changed.fire()
            for source in sources:
                source.close()


@asynccontextmanager
async def open_tail(
    cluster: Cluster,
    tasks: TaskGroup,
    next_stream: Callable[[], int],
    options: ReplayOptions,
    partitions: int,
) -> AsyncIterator[Tail]:
    """Ask the leaders where their partitions end now, and yield a `Tail` that starts there."""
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
    await fix_end_points(cluster, sources)
    if cluster.closed:
        raise client_closed()
    for source in sources:
        source.follow_from_end()
    tail = Tail(options)
    tasks.start_soon(tail._read, Merge(cluster, sources, wakeup, strict=False), sources)  # noqa: SLF001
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
