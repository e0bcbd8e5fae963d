"""A connection's output queue. Adding never blocks, so event senders check `has_capacity` first."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from chronosdb.node.runtime.signal import Signal
from chronosdb.node.runtime.streams import Stream

#: Deliveries pause while this many bytes are queued.
_DELIVERY_BYTES: Final = 4 * 1024 * 1024
#: The target size of one write. Progress is reported after each write.
_WRITE_BYTES: Final = 256 * 1024
#: An immediate write takes up to this many queued bytes with it.
_FLUSH_BYTES: Final = 4096
#: Reading pauses while this many bytes are queued, so a client must read its responses.
_RESPONSE_BYTES: Final = 16 * 1024 * 1024


class Outbox:
    """A queue of outgoing frames. Invariant: `_nbytes` counts all bytes not yet written."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._frames: deque[bytes] = deque()
        self._nbytes = 0
        self._filled = Signal()
        #: Whether the writer task is in the middle of a write.
        self._sending = False
        self._is_holding = False
        self.closing = False
        #: Whether deliveries are paused because the client may be gone.
        self.held = False

    @property
    def has_capacity(self) -> bool:
        """Whether the output queue has room for more event deliveries."""
        return self._nbytes < _DELIVERY_BYTES and not (self.closing or self.held)

    @property
    def overfull(self) -> bool:
        """Whether the queue is so large that the node should stop reading requests."""
        return self._nbytes > _RESPONSE_BYTES

    def add(self, frame: bytes, *, immediate: bool) -> None:
        """Queue a frame. If `immediate` is set and the queue is short, try to write it all now."""
        if immediate and self._nbytes < _FLUSH_BYTES and not self._sending:
            if self._frames:
                frame = b"".join((*self._frames, frame))
                self._frames.clear()
                self._nbytes = 0
            frame = frame[self._stream.send_now(frame) :]
            if not frame:
                return
        self._frames.append(frame)
        self._nbytes += len(frame)
        self._filled.set()

    def hold(self, frame: bytes) -> bool:
        """Queue a frame without waking the writer task; return True if `flush` must follow."""
        self._frames.append(frame)
        self._nbytes += len(frame)
        must_flush, self._is_holding = not self._is_holding, True
        return must_flush

    def flush(self) -> None:
        """Write the held frames now if they are few, and leave the rest to the writer task."""
        self._is_holding = False
        if self._nbytes <= _WRITE_BYTES and self._frames and not self._sending:
            data = b"".join(self._frames)
            self._frames.clear()
            if rest := data[self._stream.send_now(data) :]:
                self._frames.append(rest)
            self._nbytes = len(rest)
        if self._frames:
            self._filled.set()

    def close(self) -> None:
        """Close the queue: its writer task ends once the queued frames are written."""
        self.closing = True
        self._filled.set()

    async def pump(self, on_sent: Callable[[bool], None]) -> None:
        """Write queued frames to the socket until the queue is closed and empty.

        `on_sent` is called after each write. Its argument is True if the queue was full before the
        write and now has room.
        """
        while self._frames or not self.closing:
            if not self._frames:
                await self._filled.wait()
                continue
            data = b"".join(self._take())
            # The last write usually fits into the socket's buffer, and then need not yield.
            sent = 0 if self._frames else self._stream.send_now(data)
            if sent < len(data):
                self._sending = True
                await self._stream.send_all(memoryview(data)[sent:])
                self._sending = False
            was_full = not self.has_capacity
            self._nbytes -= len(data)
            on_sent(was_full and self.has_capacity)

    def _take(self) -> list[bytes]:
        taken: list[bytes] = []
        nbytes = 0
        while self._frames and nbytes < _WRITE_BYTES:
            taken.append(self._frames.popleft())
            nbytes += len(taken[-1])
        return taken
