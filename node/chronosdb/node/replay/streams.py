"""The lifecycle and flow control of a session's replay streams."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from typing import Final, override

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.partition.history import History
from chronosdb.node.replay.opening import deleted_error, first_place, scan_from, split_error
from chronosdb.node.replay.reader import ReplayReader, Selection
from chronosdb.node.replay.scans import Rows, Scan
from chronosdb.node.replay.states import due_column, latest_dues, state_column
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.disk.loop_reads import read_retrying
from chronosdb.node.runtime.resources.budget import Budget, Share
from chronosdb.node.runtime.resources.gc_tuning import weakly
from chronosdb.wal import LogClosed, OutOfRange, WalError
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotLeader, Overloaded
from chronosdb.wire.limits import MAX_REPLAYS

logger = logging.getLogger(__name__)

#: The maximum frame size, unless a single event is larger. It is small because building a frame
#: delays concurrent publishes.
_FRAME_BYTES: Final = 64 * 1024
#: The memory of an event that is listed but not read: its offset, due time and fire time.
_ROW_BYTES: Final = 24

Send = Callable[[m.Message], None]
Spawn = Callable[[Callable[[], Awaitable[None]]], None]


class Replays:
    """The replay streams of one session."""

    def __init__(
        self,
        broker: Broker,
        send: Send,
        has_capacity: Callable[[], bool],
        spawn: Spawn,
        output: Budget,
    ) -> None:
        self._output = output
        self._broker = broker
        self._send = send
        self._has_capacity = has_capacity
        self._spawn = spawn
        #: Invariant: exactly the streams that were opened and have not ended.
        self._streams: dict[int, _Stream] = {}

    def open(self, message: m.Replay) -> m.ReplayPlace:
        """Start a replay stream in a background task; return where in the partition it starts.

        Raises:
            Conflict: the stream number is in use.
            Overloaded: the session has reached its stream limit.
            NotFound: the topic or partition does not exist, or retention has deleted the start.
            NotLeader: another node leads the partition.
            InvalidArgument: the options are inconsistent.
        """
        if message.stream in self._streams:
            raise Conflict(f"replay stream {message.stream} already exists; choose another number")
        if len(self._streams) >= MAX_REPLAYS:
            raise Overloaded(f"this connection has {MAX_REPLAYS} replays open; end one first")
        kind = _FollowerStream if isinstance(message, m.FollowerReplay) else _LeaderStream
        stream = kind(self._broker, message, self._send, self._has_capacity, self._output)
        place = stream.open()
        self._streams[message.stream] = stream
        self._spawn(lambda: self._run(stream))
        return place

    def credit(self, number: int, nbytes: int) -> None:
        """Allow a stream to send more bytes. Credit for a stream that has ended is ignored."""
        stream = self._streams.get(number)
        if stream is not None:
            stream.credit += nbytes
            stream.wake()

    def end(self, number: int) -> None:
        """Stop a stream, if it is still running."""
        stream = self._streams.pop(number, None)
        if stream is not None:
            stream.stop()

    def wake(self) -> None:
        """Resume the replay streams once the client's connection can accept more data."""
        for stream in self._streams.values():
            stream.wake()

    def close(self) -> None:
        """Stop all streams."""
        for number in list(self._streams):
            self.end(number)

    async def _run(self, stream: _Stream) -> None:
        try:
            await stream.run()
        finally:
            if self._streams.get(stream.number) is stream:
                del self._streams[stream.number]


class _Stream(ABC):
    """One replay of one partition."""

    def __init__(
        self,
        broker: Broker,
        message: m.Replay,
        send: Send,
        has_capacity: Callable[[], bool],
        output: Budget,
    ) -> None:
        self.number = message.stream
        #: Bytes that may still be sent. Negative after an event larger than the credit.
        self.credit = message.credit
        self._name = f"partition {message.partition} of topic {message.topic!r}"
        self._broker = broker
        self._request = message
        self._send = send
        self._has_capacity = has_capacity
        self._wake = Signal()
        self._scope = trio.CancelScope()
        self._output = output
        #: The events that are read ahead of the client.
        self._share = Share(output, weakly(self._evict))

    @abstractmethod
    def open(self) -> m.ReplayPlace:
        """Validate the request, and return where in the partition the stream starts."""

    def wake(self) -> None:
        """Make the stream check again for events, credit and capacity."""
        self._wake.set()

    def stop(self) -> None:
        """Cancel the stream without sending `ReplayEnd`."""
        self._scope.cancel()

    async def run(self) -> None:
        """Send all events followed by `ReplayEnd`, unless stopped."""
        with self._scope, closing(self._share):
            try:
                await self._send_all()
            except (ChronosError, WalError) as error:
                self._send(self._failed(error))
            else:
                self._send(m.ReplayEnd(self.number))

    def _evict(self) -> None:
        """End the stream with an error after which the client resumes it, when it reads again."""
        if not self._scope.cancel_called:
            self.stop()
            self._send(self._failed(Overloaded(f"the replay of {self._name} was idle; resume it")))

    @abstractmethod
    async def _send_all(self) -> None:
        """Send the stream's events."""

    def _encode(self, history: History, rows: Rows, page: Selection) -> m.Replayed:
        return _frame(self.number, history, rows, page)

    async def _next_rows(self, scan: Scan, reader: ReplayReader) -> Rows | None:
        with await self._output.turn(urgent=self._request.follow):
            if (rows := await scan.next()) is not None:
                self._share.resize(_ROW_BYTES * len(rows.offsets) + reader.nbytes)
        return rows

    async def _send_rows(self, history: History, reader: ReplayReader, rows: Rows) -> None:
        reader.want(rows.offsets)
        await self._wait_for_capacity()
        while not reader.is_done:
            if (page := reader.page(min(self.credit, _FRAME_BYTES))) is None:
                with await self._output.turn(urgent=self._request.follow):
                    await reader.read(frugal=self._output.is_tight)
                    self._share.resize(_ROW_BYTES * len(rows.offsets) + reader.nbytes)
            else:
                frame = await read_retrying(self._encode, history, rows, page)
                self.credit -= len(frame.batch)
                self._send(frame)
                await trio.lowlevel.checkpoint()
            self._share.progressed()
            await self._wait_for_capacity()

    async def _wait_for_capacity(self) -> None:
        """Wait until the client has granted credit and its connection can accept another frame."""
        while self.credit <= 0 or not self._has_capacity():
            await self._wake.wait()

    def _failed(self, error: ChronosError | WalError) -> m.ReplayEnd:
        if isinstance(error, WalError):
            # A closed log only means that the node is shutting down.
            level = logging.DEBUG if isinstance(error, LogClosed) else logging.ERROR
            logger.log(level, "a replay of %s failed to read the log: %s", self._name, error)
            error = errors.from_log_error(error)
        return m.ReplayEnd(self.number, error.code, error.message, error.retryable, error.details)


class _LeaderStream(_Stream):
    """A replay that the partition's leader serves. It can wait for new events."""

    @override
    def open(self) -> m.ReplayPlace:
        self._partition = self._broker.partition(self._request.topic, self._request.partition)
        self._history = self._partition.history()
        place = first_place(self._history, self._request, self._broker.topic(self._request.topic))
        self._scan = scan_from(self._history, self._request, place)
        return place

    @override
    async def _send_all(self) -> None:
        reader = ReplayReader(self._history, self._request.key)
        unfollow = self._history.follow(self.wake) if self._request.follow else None
        try:
            while (rows := await self._next_rows(self._scan, reader)) is not None:
                if len(rows.offsets):
                    await self._send_rows(self._history, reader, rows)
                else:
                    await self._wait_for_commit()
        except OutOfRange:
            raise deleted_error(self._history, self._name) from None
        finally:
            if unfollow is not None:
                unfollow()

    async def _wait_for_commit(self) -> None:
        if not self._partition.leads:
            # Without the node lease, another node may already have taken over.
            raise NotLeader(f"this node no longer leads {self._name}; resume on the new leader")
        await self._wake.wait()


class _FollowerStream(_Stream):
    """A replay that a follower serves, between bounds that the leader chose."""

    _request: m.FollowerReplay

    @override
    def open(self) -> m.ReplayPlace:
        request = self._request
        if request.follow or request.place is None:
            raise InvalidArgument(
                "a replay on a follower needs the place that LocateReplay returned, and cannot"
                " wait for new events; send Replay to the leader instead"
            )
        reads = self._broker.following(request.topic, request.partition)
        if reads is None:
            raise self._unavailable("is not a follower")
        self._reads = reads
        self._topic = self._broker.topic(request.topic)
        return request.place

    @override
    async def _send_all(self) -> None:
        request = self._request
        history = await self._reads.history(request.committed)
        self._check_role()
        # Due-time order covers the whole log, and replicas delete old segments independently.
        if request.by == "scheduled" and history.log.start_lsn != request.committed.start_lsn:
            raise self._unavailable("retains other records than the leader")
        reader = ReplayReader(history, request.key)
        try:
            place = await history.events.in_thread(
                partial(first_place, history, request, self._topic)
            )
            scan = scan_from(history, request, place)
            while (rows := await self._next_rows(scan, reader)) is not None:
                await self._send_rows(history, reader, rows)
        except OutOfRange:
            raise self._unavailable("has deleted the next events") from None
        self._check_role()

    @override
    def _encode(self, history: History, rows: Rows, page: Selection) -> m.Replayed:
        self._check_role()
        return super()._encode(history, rows, page)

    def _check_role(self) -> None:
        """Raise Overloaded if the replica was promoted, reopened or removed during the replay.

        Raise Conflict if the topic was split.
        """
        if (topic := self._broker.topic(self._topic.name)).past_splits != self._topic.past_splits:
            raise split_error(topic, self._topic.partitions)
        if self._broker.following(self._request.topic, self._request.partition) is not self._reads:
            raise self._unavailable("is no longer a follower")

    def _unavailable(self, reason: str) -> Overloaded:
        return Overloaded(f"this node {reason} of {self._name}; resume on another replica")


def _frame(stream: int, history: History, rows: Rows, page: Selection) -> m.Replayed:
    chosen = page.chosen
    batch = page.events.batch
    offsets = rows.offsets[chosen]
    due = b""
    if rows.due_ms is not None:
        batch = batch.with_due(rows.due_ms[chosen].tobytes())
    elif rows.positions is None:
        due = due_column(history, offsets, batch)
    else:
        batch = batch.with_due(latest_dues(history, offsets, batch))
    positions = fired = b""
    if rows.positions is not None and rows.fired_ms is not None:
        positions = rows.positions[chosen].tobytes()
        fired = history.state.times.all_to_clock(rows.fired_ms[chosen]).tobytes()
    return m.Replayed(
        stream,
        memoryview(offsets.tobytes()),
        memoryview(history.state.times.all_to_clock(page.events.published_ms).tobytes()),
        memoryview(positions),
        memoryview(fired),
        memoryview(batch.blob),
        state_column(history, offsets, in_publish_order=rows.due_ms is None and not positions),
        due,
    )
