"""The lifecycle and flow control of a session's replay streams."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.partition.history import History
from chronosdb.node.partition.partition import Partition
from chronosdb.node.replay.opening import deleted_error, first_place, scan_from
from chronosdb.node.replay.reader import ReplayReader, Selection
from chronosdb.node.replay.scans import Rows, Scan
from chronosdb.node.replay.states import due_column, state_column
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.clock import Signal
from chronosdb.wal import LogClosed, OutOfRange, WalError
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, NotLeader, Overloaded
from chronosdb.wire.limits import MAX_REPLAYS

logger = logging.getLogger(__name__)

#: The maximum frame size, unless a single event is larger. It is small because building a frame
#: delays concurrent publishes.
_FRAME_BYTES: Final = 64 * 1024

Send = Callable[[m.Message], None]
Spawn = Callable[[Callable[[], Awaitable[None]]], None]


class Replays:
    """The replay streams of one session."""

    def __init__(
        self, broker: Broker, send: Send, has_capacity: Callable[[], bool], spawn: Spawn
    ) -> None:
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
        partition = self._broker.partition(message.topic, message.partition)
        history = partition.history()
        place = first_place(history, message, partition.id.topic_id)
        scan = scan_from(history, message, place)
        stream = _Stream(
            message, partition, history, scan, send=self._send, has_capacity=self._has_capacity
        )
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


class _Stream:
    """One replay of one partition."""

    def __init__(
        self,
        message: m.Replay,
        partition: Partition,
        history: History,
        scan: Scan,
        *,
        send: Send,
        has_capacity: Callable[[], bool],
    ) -> None:
        self.number = message.stream
        #: Bytes that may still be sent. Negative after an event larger than the credit.
        self.credit = message.credit
        self._name = f"partition {message.partition} of topic {message.topic!r}"
        self._follows = message.follow
        self._partition = partition
        self._history = history
        self._scan = scan
        self._reader = ReplayReader(history.events, message.key)
        self._send = send
        self._has_capacity = has_capacity
        self._wake = Signal()
        self._scope = trio.CancelScope()

    def wake(self) -> None:
        """Make the stream check again for events, credit and capacity."""
        self._wake.set()

    def stop(self) -> None:
        """Cancel the stream without sending `ReplayEnd`."""
        self._scope.cancel()

    async def run(self) -> None:
        """Send all events followed by `ReplayEnd`, unless stopped."""
        with self._scope:
            unfollow = self._history.follow(self.wake) if self._follows else None
            try:
                await self._send_all()
            except OutOfRange:
                self._send(self._failed(deleted_error(self._history, self._name)))
            except (ChronosError, WalError) as error:
                self._send(self._failed(error))
            else:
                self._send(m.ReplayEnd(self.number))
            finally:
                if unfollow is not None:
                    unfollow()

    async def _send_all(self) -> None:
        while (rows := await self._scan.next()) is not None:
            if len(rows.offsets):
                await self._send_rows(rows)
            elif self._partition.stopping or not self._partition.dispatcher.may_send():
                # Without the node lease, another node may already have taken over.
                raise NotLeader(f"this node no longer leads {self._name}; resume on the new leader")
            else:
                await self._wake.wait()

    async def _send_rows(self, rows: Rows) -> None:
        self._reader.want(rows.offsets)
        await self._wait_for_capacity()
        while (page := await self._reader.page(min(self.credit, _FRAME_BYTES))) is not None:
            frame = _frame(self.number, self._history, rows, page)
            self.credit -= len(frame.batch)
            self._send(frame)
            await trio.lowlevel.checkpoint()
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


def _frame(stream: int, history: History, rows: Rows, page: Selection) -> m.Replayed:
    chosen, batch = page.chosen, page.events.batch
    offsets, due = rows.offsets[chosen], b""
    if rows.due_ms is None:
        due = due_column(history, offsets, batch)
    else:
        batch = batch.with_due(rows.due_ms[chosen].tobytes())
    positions = fired = b""
    if rows.first_position is not None and rows.fired_ms is not None:
        positions = (rows.first_position + chosen).tobytes()
        fired = rows.fired_ms[chosen].tobytes()
    return m.Replayed(
        stream,
        memoryview(offsets.tobytes()),
        memoryview(page.events.published_ms.tobytes()),
        memoryview(positions),
        memoryview(fired),
        memoryview(batch.blob),
        state_column(history, offsets, in_publish_order=rows.due_ms is None),
        due,
    )
