"""The iterator that `Client.replay` returns."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from itertools import compress
from typing import Self

import anyio
import anyio.lowlevel

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.replay.event import ReplayedEvent
from chronosdb.client.replay.merge import Merge
from chronosdb.client.replay.options import ReplayOptions
from chronosdb.client.replay.source import Source, Wakeup, after_split, ahead_bytes, fix_end_points
from chronosdb.client.runtime.concurrency import each
from chronosdb.client.topics import Topics
from chronosdb.common.arguments import check_count
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument
from chronosdb.wire.limits import MAX_CREDITS, MAX_REPLAYS
from chronosdb.wire.messages import ReplayPlace
from chronosdb.wire.routing import candidates, likely_partitions


class Replay:
    """An async iterator of `ReplayedEvent` objects, created by `Client.replay`.

    Use it from one task at a time. No request is sent until iteration starts. If you stop early,
    call `aclose` (or use `contextlib.aclosing`); otherwise its streams stay open until it is
    garbage collected.
    """

    def __init__(
        self,
        cluster: Cluster,
        topics: Topics,
        next_stream: Callable[[], int],
        options: ReplayOptions,
        *,
        follow: bool,
        speed: float | None,
        places: Mapping[int, ReplayPlace],
    ) -> None:
        self._cluster = cluster
        self._topics = topics
        self._next_stream = next_stream
        self._options = options
        self._follow = follow
        self._is_following = False
        #: The topic's partition count; 0 until iteration starts.
        self._count = 0
        self._playback = None if speed is None else _Playback(speed)
        #: Each partition's resume point as of the last switch between partitions.
        self._places = places
        self._sources: list[Source] = []
        #: Merges to read in sequence; only the last can follow. None until iteration starts.
        self._stages: deque[Merge] | None = None
        self._current: Source | None = None
        self._wakeup: Wakeup | None = None
        self._closed = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ReplayedEvent:
        """Return the next event, without yielding to the event loop if one is buffered.

        Raises:
            NotFound: no such topic or partition, or retention deleted the next events.
            ChronosError: the streams could not be reopened before the deadline.
        """
        try:
            source = None if self._closed else await self._next_source()
        except ChronosError:
            self._close()
            raise
        if source is None:
            self._close()
            raise StopAsyncIteration
        if self._playback is not None:
            await self._playback.wait(source.time_ms)
        return self._take(source)

    def take(self, limit: int) -> list[ReplayedEvent]:
        """Return up to `limit` buffered events without waiting. A paced replay returns none.

        Raises:
            InvalidArgument: `limit` is not a positive int.
        """
        check_count("limit", limit, 1, MAX_CREDITS)
        events: list[ReplayedEvent] = []
        if self._closed or self._playback is not None or not self._stages:
            return events
        with suppress(ChronosError):  # The next `__anext__` raises the error.
            while len(events) < limit and (source := self._stages[0].ready()) is not None:
                events.append(self._take(source))
        return events

    async def aclose(self) -> None:
        """Close the replay's streams. Calling this again has no effect."""
        self._close()
        await anyio.lowlevel.checkpoint()

    def __del__(self) -> None:
        # The event loop may already be closed.
        with suppress(RuntimeError):
            self._close()

    async def _next_source(self) -> Source | None:
        """Return the source that has the next event, or None at the end of the replay."""
        is_whole = self._options.partition is None
        while True:
            is_first = self._stages is None
            try:
                source = await self._next_in_stages()
            except Conflict as error:
                if not is_whole:
                    raise
                self._count, self._places = after_split(self._sources, error)
            else:
                # If a split came just before the streams opened, they cover only some partitions.
                count = self._count
                if is_first and is_whole:
                    self._count = await self._topics.recount(self._options.topic, count)
                if self._count == count:
                    return source
                for one in self._sources:
                    one.close()
            self._stages = None

    async def _next_in_stages(self) -> Source | None:
        """Return the source that has the next event, unless the topic has been split.

        With `follow`, a last stage that waits for new events begins when the stored ones are used
        up.
        """
        stages = self._stages if self._stages is not None else await self._begin()
        while stages:
            source = await stages[0].next()
            if source is not None:
                return source
            stages.popleft()
            if not stages and self._follow and not self._is_following:
                self._is_following = True
                stages.append(self._following())
        return None

    async def _begin(self) -> deque[Merge]:
        """Create the partitions' sources, and return the merges in which to read them.

        By offset, each partition has its own merge and is read in turn. Any other order has one
        merge of all partitions.
        """
        topic = await self._topics.describe(self._options.topic)
        self._count = max(self._count, topic.partitions)
        self._is_following = False
        partitions = await self._partitions(self._count)
        sequential = self._options.by == "offset"
        if len(partitions) > MAX_REPLAYS and (self._follow or not sequential):
            raise InvalidArgument(
                f"a replay merges at most {MAX_REPLAYS} partitions, and this topic has"
                f" {len(partitions)}: pass partition=, or use by='offset' without follow"
            )
        self._wakeup = Wakeup()
        ahead = ahead_bytes(1 if sequential else len(partitions))
        self._sources = [self._source(partition, ahead) for partition in partitions]
        groups: Sequence[list[Source]] = [self._sources]
        if sequential and len(partitions) > 1:
            await fix_end_points(self._cluster, self._sources)
            groups = [[source] for source in self._sources]
        self._stages = deque(
            Merge(self._cluster, group, self._wakeup, strict=True) for group in groups
        )
        return self._stages

    async def _partitions(self, count: int) -> Sequence[int]:
        """Return the partitions to read.

        The number of open streams is limited. So a replay of one key reads only the partitions that
        have its events, or that are likely to get them.
        """
        options = self._options
        if options.partition is not None:
            return (options.partition,)
        if options.key is None or count == 1:
            return range(count)
        home, *others = candidates(options.key, b"", count)
        chosen = likely_partitions(options.key, count) if self._follow else {home}
        if self._places:  # A resumed replay has already chosen.
            return sorted(chosen.union(self._places))
        others = [partition for partition in others if partition not in chosen]
        return sorted(chosen.union(compress(others, await each(self._has_events, others))))

    async def _has_events(self, partition: int) -> bool:
        """Tell whether a partition has any event that this replay selects."""
        options = replace(self._options, partition=partition)
        probe = Replay(
            self._cluster,
            self._topics,
            self._next_stream,
            options,
            follow=False,
            speed=None,
            places={},
        )
        async with aclosing(probe):
            return await anext(probe, None) is not None

    def _source(self, partition: int, ahead: int) -> Source:
        assert self._wakeup is not None
        return Source(
            self._options,
            partition,
            self._places.get(partition),
            next_stream=self._next_stream,
            wakeup=self._wakeup,
            ahead_bytes=ahead,
        )

    def _following(self) -> Merge:
        assert self._wakeup is not None
        for source in self._sources:
            source.follow()
        return Merge(self._cluster, self._sources, self._wakeup, strict=False)

    def _take(self, source: Source) -> ReplayedEvent:
        assert self._stages
        if source is not self._current:
            # Earlier events refer to the old mapping, so replace it instead of mutating it.
            places = ((other.partition, other.place) for other in self._sources)
            self._places = {partition: place for partition, place in places if place is not None}
            self._current = source
        chunk, index = self._stages[0].take()
        return ReplayedEvent(chunk, index, self._options, source.first, self._places)

    def _close(self) -> None:
        if not self._closed:
            self._closed = True
            for source in self._sources:
                source.close()


class _Playback:
    """Reproduces the original intervals between events, divided by `speed`."""

    def __init__(self, speed: float) -> None:
        self._speed = speed
        #: Time of the first event, and when it was handed out.
        self._first: tuple[int, float] | None = None

    async def wait(self, time_ms: int) -> None:
        """Sleep until the replay, at its chosen speed, reaches the event timestamp `time_ms`."""
        now_s = anyio.current_time()
        first_ms, began_s = self._first = self._first or (time_ms, now_s)
        turn_s = began_s + (time_ms - first_ms) / 1000 / self._speed
        if turn_s > now_s:
            await anyio.sleep_until(turn_s)
