"""The replay stream of one partition, resumed automatically after a failure."""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import anyio

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.connection import Connection
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.replay.event import ReplayChunk
from chronosdb.client.replay.options import ReplayOptions
from chronosdb.client.runtime.errors import to_error, to_failed
from chronosdb.common.merging import inherited
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound, ProtocolError, error_from_wire
from chronosdb.wire.limits import MAX_REPLAYS
from chronosdb.wire.messages.replay import NO_CUT

#: The read-ahead of a whole replay, and the minimum per stream.
_AHEAD_BYTES: Final = 4 * 1024 * 1024
_AHEAD_BYTES_MIN: Final = 64 * 1024
#: The time for a follower to accept a connection and a stream, before the next replica is tried.
_FOLLOWER_TIMEOUT_S: Final = 2.0


class Wakeup:
    """An auto-resetting event for a single waiter."""

    def __init__(self) -> None:
        self._event = anyio.Event()

    def set(self) -> None:
        """Wake the waiting task, or make the next `wait` return at once if none is waiting."""
        self._event.set()

    async def wait(self) -> None:
        """Wait until `set()` is called. Return at once if it was called since the last wait."""
        await self._event.wait()
        self._event = anyio.Event()


class Source:
    """One partition's stream of events for a replay. It is buffered and can be resumed.

    A broken stream is reopened only after all buffered events have been consumed. It resumes after
    the last of them, so no event is fetched twice.
    """

    def __init__(
        self,
        options: ReplayOptions,
        partition: int,
        place: m.ReplayPlace | None,
        *,
        next_stream: Callable[[], int],
        wakeup: Wakeup,
        ahead_bytes: int,
    ) -> None:
        self.partition = partition
        #: The point at which the stream was last opened.
        self.first = place or m.ReplayPlace(NO_CUT, 0, 0)
        self._options = options
        #: The resume point until an event is taken; None means the start.
        self._place = place
        #: The last event taken, as its chunk and its index there.
        self._last: tuple[ReplayChunk, int] | None = None
        self._next_stream = next_stream
        self._wakeup = wakeup
        self._ahead_bytes = ahead_bytes
        self._follows = False
        self._chunks: deque[ReplayChunk] = deque()
        #: The index of the next event in the first chunk.
        self._next = 0
        #: The connection and id of the stream while it is open or opening.
        self._connection: Connection | None = None
        self._stream = 0
        #: Bytes the node may still send, and bytes consumed but not yet granted again.
        self._granted = 0
        self._unsent_credits = 0
        self._ended = False
        self._failure: ChronosError | None = None
        self._on_follower = False
        #: The addresses of the followers tried so far. Each is tried once, and the leader last.
        self._tried: set[str] = set()

    @property
    def prefers_follower(self) -> bool:
        """Whether to try followers first. New events are always read from the leader."""
        return self._options.from_followers and not self._follows

    @property
    def where(self) -> Partition:
        """The partition being read."""
        return Partition(self._options.topic, self.partition)

    @property
    def has_head(self) -> bool:
        """Whether an event is buffered."""
        return bool(self._chunks)

    @property
    def time_ms(self) -> int:
        """The timestamp of the next buffered event, used for merging and pacing."""
        return self._chunks[0].times[self._next]

    @property
    def closed(self) -> bool:
        """Whether the stream needs to be opened: it has no connection and has not ended."""
        return self._connection is None and not self._ended

    @property
    def place(self) -> m.ReplayPlace | None:
        """The point at which to resume this partition's replay; None for the beginning."""
        if self._last is not None:
            chunk, index = self._last
            return chunk.place_after(index, self.first)
        return self._place

    def has_ended(self) -> bool:
        """Return whether the stream is exhausted. Call this only when the buffer is empty.

        Raises:
            ChronosError: the node ended the stream with an error.
        """
        if self._failure is not None:
            raise to_error(to_failed(self._failure))
        return self._ended

    def take(self) -> tuple[ReplayChunk, int]:
        """Remove the next buffered event; return its batch and its index in that batch."""
        chunk, index = self._last = self._chunks[0], self._next
        self._next = index + 1
        if self._next == chunk.batch.count:
            self._chunks.popleft()
            self._next = 0
            self._grant(len(chunk.batch.blob))
        return self._last

    def follow(self) -> None:
        """Switch a finished stream to waiting for new events, like `tail -f`."""
        assert self._ended
        self._ended = False
        self._follows = True

    def follow_from(self, place: m.ReplayPlace) -> None:
        """Make a closed stream wait for new events, beginning at `place`."""
        self.opened(place)
        self._ended = False
        self._follows = True

    def locate_request(self) -> m.LocateReplay:
        """Build the request that asks the leader for this stream's bounds and followers."""
        options = self._options
        return m.LocateReplay(
            0, options.topic, self.partition, options.by, options.start, self.place
        )

    async def open_on_follower(self, cluster: Cluster, located: m.ReplayLocated) -> None:
        """Open the stream on the first follower that accepts it; leave it closed if none does."""
        self.opened(located.place)
        for address in [one for one in located.followers if one not in self._tried]:
            accepted = False
            with suppress(ChronosError), anyio.move_on_after(_FOLLOWER_TIMEOUT_S):
                connection = await cluster.node(address)
                if (
                    connection.welcome.relayed_by
                ):  # It would burden the entry node, perhaps the leader.
                    self._tried.add(address)
                    continue
                try:
                    reply = self.send_request(connection, ahead=True, committed=located.committed)
                    await reply.wait(m.ReplayOpened)
                    accepted = True
                finally:
                    if not accepted:
                        self.abandon()
            self._tried.add(address)
            if self.has_head or not self.closed:
                return

    def send_request(
        self, connection: Connection, *, ahead: bool, committed: m.CommittedRange | None = None
    ) -> ResponseFuture:
        """Ask the node to open this replay stream.

        If `ahead` is true, the node starts sending events. Otherwise it only reports the stream's
        starting point. If the node is a follower, `committed` must give the leader's log range.
        """
        assert self.closed
        assert not self._chunks
        self._connection = connection
        self._stream = self._next_stream()
        self._granted = self._ahead_bytes if ahead else 0
        self._unsent_credits = 0
        connection.bind_replay(self._stream, self._receive)
        options = self._options
        self._on_follower = committed is not None
        message = m.Replay if committed is None else partial(m.FollowerReplay, committed=committed)
        return connection.send_request(
            lambda request: message(
                request,
                self._stream,
                options.topic,
                self.partition,
                options.by,
                options.start,
                options.end,
                options.key,
                self._follows,
                self.place,
                self._granted,
            )
        )

    def opened(self, place: m.ReplayPlace) -> None:
        """Record that the node has opened the stream at `place`, so that it can resume there."""
        self._place = place
        self._last = None
        self.first = place

    def close(self) -> None:
        """Close the stream, keeping its buffered events."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.unbind_replay(self._stream)
            stream = self._stream
            connection.send_one_way(lambda: m.ReplayEnd(stream))

    def abandon(self) -> None:
        """Reset the stream after an attempt to open it failed, discarding any buffered events."""
        self.close()
        self._chunks.clear()
        self._ended = False
        self._failure = None

    def _receive(self, message: m.Replayed | m.ReplayEnd) -> None:
        if isinstance(message, m.Replayed):
            self._chunks.append(self._checked(message))
        else:
            self._end(message)
        self._wakeup.set()

    def _checked(self, message: m.Replayed) -> ReplayChunk:
        """Parse a received batch, and charge it to the stream's credit.

        Only a batch of a single event may exceed the credit that is left.
        """
        chunk = ReplayChunk(message, self._options.by, self.partition)
        nbytes = len(chunk.batch.blob)
        if self._granted <= 0 or (nbytes > self._granted and chunk.batch.count > 1):
            raise ProtocolError(
                f"replay flow control violated: the node sent {nbytes} bytes;"
                f" it had credit for {self._granted} bytes"
            )
        self._granted -= nbytes
        return chunk

    def _end(self, message: m.ReplayEnd) -> None:
        """Handle the end of the stream.

        After a retryable error, or any error from a follower, the stream is only closed, so that it
        will be opened again.
        """
        if self._connection is not None:
            self._connection.unbind_replay(self._stream)
            self._connection = None
        if not message.code:
            self._ended = True
        elif not message.retryable and not self._on_follower:
            self._failure = error_from_wire(
                message.code, message.message, retryable=False, details=message.details
            )

    def _grant(self, nbytes: int) -> None:
        """Let the node send `nbytes` more bytes. Small grants are combined to keep batches big."""
        self._unsent_credits += nbytes
        if self._connection is None or (
            2 * self._unsent_credits < self._ahead_bytes and self._chunks
        ):
            return
        stream = self._stream
        unsent = self._unsent_credits
        self._connection.send_one_way(lambda: m.ReplayCredit(stream, unsent))
        self._granted += unsent
        self._unsent_credits = 0


def ahead_bytes(streams: int) -> int:
    """Return how many bytes each replay stream may prefetch, given the number of open streams."""
    return max(_AHEAD_BYTES_MIN, _AHEAD_BYTES // streams)


async def fix_end_points(cluster: Cluster, sources: Sequence[Source]) -> None:
    """Record where each partition ends now, so that the replay omits events committed later.

    Raises:
        ChronosError: a partition's replay stream could not be opened.
    """
    for first in range(0, len(sources), MAX_REPLAYS):
        some = sources[first : first + MAX_REPLAYS]
        try:
            await open_all(cluster, some, ahead=False)
        finally:
            for source in some:
                source.close()


async def open_all(cluster: Cluster, sources: Sequence[Source], *, ahead: bool = True) -> None:
    """Open the given replay streams, except those already open, ended or holding unread events.

    If `ahead` is true, the nodes start sending events immediately.

    Raises:
        ChronosError: a stream was rejected or did not open before the deadline.
    """

    async def attempt() -> None:
        in_flight: deque[tuple[Source, ResponseFuture]] = deque()
        try:
            for source in [s for s in sources if s.closed and not s.has_head]:
                connection = await cluster.connection(source.where)
                in_flight.append((source, source.send_request(connection, ahead=ahead)))
            while in_flight:
                source, reply = in_flight[0]
                source.opened((await reply.wait(m.ReplayOpened)).place)
                in_flight.popleft()
        except NotFound as error:
            error.retryable = await cluster.exists_elsewhere(where, error)
            raise
        finally:
            for source, _ in in_flight:
                source.abandon()

    if ahead and cluster.clustered:
        await _open_on_followers(cluster, sources)
    where = sources[0].where
    await cluster.retry.run(attempt, partial(cluster.pause, where))


async def _open_on_followers(cluster: Cluster, sources: Sequence[Source]) -> None:
    """Try to open each closed stream that prefers a follower on one of its followers."""
    wanted = [s for s in sources if s.prefers_follower and s.closed and not s.has_head]
    if not wanted:
        return
    located = await cluster.call_each([source.locate_request() for source in wanted])
    async with anyio.create_task_group() as tasks:
        for source, one in zip(wanted, located, strict=True):
            tasks.start_soon(source.open_on_follower, cluster, one)


def after_split(
    sources: Sequence[Source], error: ChronosError
) -> tuple[int, dict[int, m.ReplayPlace]]:
    """Close `sources`, which a split has ended. Return the new count, and where to continue.

    `error` is raised again if it has another cause.
    """
    before = error.details.get("split_from")
    count = error.details.get("split_into")
    if not (isinstance(before, int) and isinstance(count, int) and 0 < before < count):
        raise error
    for source in sources:
        source.close()
    places = {one.partition: one.place for one in sources if one.place}
    return count, inherited(places, before, count)
