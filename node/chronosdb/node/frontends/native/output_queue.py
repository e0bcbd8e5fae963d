"""A connection's output queue. Adding never blocks, so event senders check `has_capacity` first."""

from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.node.runtime.resources.budget import STEP_BYTES, Budget, Share

#: Deliveries pause while this many bytes are queued.
_DELIVERY_BYTES: Final = 4 * 1024 * 1024
#: The same while the node's budget is tight.
_TIGHT_BYTES: Final = 64 * 1024
#: The size of one write, at most.
_WRITE_BYTES: Final = STEP_BYTES
#: A queue up to this size is not charged to the node's budget.
_FREE_BYTES: Final = 4096
#: Reading pauses while this many bytes are queued, so a client must read its responses.
_RESPONSE_BYTES: Final = 16 * 1024 * 1024


class OutputQueue:
    """A queue of outgoing frames. Invariant: `_nbytes` counts all bytes not yet written.

    A queue of more than `_FREE_BYTES` is charged to the node's budget, which calls `evict` to close
    the connection. `on_room` is called when `has_capacity` may be true again.
    """

    def __init__(
        self,
        stream: Stream,
        budget: Budget,
        evict: Callable[[], None],
        on_room: Callable[[], None],
    ) -> None:
        self._stream = stream
        self._budget = budget
        self._share = Share(budget, evict)
        self._on_room = on_room
        #: Whether a sender waits for the queue to shrink.
        self._refused = False
        self._frames: deque[bytes] = deque()
        self._nbytes = 0
        self._filled = Signal()
        #: Whether the writer task is in the middle of a write.
        self._sending = False
        self._is_holding = False
        self.closing = False
        #: Whether deliveries are paused because the client may be gone.
        self.held = False

    def has_capacity(self) -> bool:
        """Return whether events may be queued for delivery."""
        return not (self.closing or self.held) and (
            (self._budget.used <= self._budget.tight and self._nbytes < _DELIVERY_BYTES)
            or self.ask_for_room()
        )

    def ask_for_room(self) -> bool:
        """Return whether the queue and the budget allow more; if not, `on_room` will be called."""
        budget = self._budget
        if self._nbytes >= (_TIGHT_BYTES if budget.is_tight else _DELIVERY_BYTES):
            self._refused = True
            return False
        if budget.used >= budget.limit:
            budget.when_room(self._on_room)
            return False
        return True

    @property
    def overfull(self) -> bool:
        """Whether the queue is so large that the node should stop reading requests."""
        return self._nbytes > _RESPONSE_BYTES

    @property
    def is_backed_up(self) -> bool:
        """Whether the queue has all that it may have while the budget is tight."""
        return self._nbytes >= _TIGHT_BYTES

    def buffer(self, frame: bytes) -> bool:
        """Queue a frame without waking the writer task; return True if `flush` must follow."""
        self._frames.append(frame)
        self._nbytes += len(frame)
        if self._nbytes > _FREE_BYTES:
            self._share.resize(self._nbytes)
        must_flush = not self._is_holding
        self._is_holding = True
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
            if self._share.nbytes:
                self._shrunk()
        if self._frames:
            self._filled.set()

    def close(self) -> None:
        """Close the queue: its writer task ends once the queued frames are written."""
        self.closing = True
        self._filled.set()

    def mute(self) -> None:
        """Take no more frames, but let an idle writer task wait until `close`."""
        self.closing = True

    async def pump(self, on_sent: Callable[[], None]) -> None:
        """Write queued frames until the queue is closed and empty, calling `on_sent` after some."""
        try:
            while self._frames or not self.closing:
                if self._frames:
                    await self._write(b"".join(self._take()))
                    on_sent()
                else:
                    await self._filled.wait()
        finally:
            self._share.close()
            self._on_room = lambda: None  # It refers to the connection.
            self._frames.clear()

    async def _write(self, data: bytes) -> None:
        self._sending = True
        for start in range(0, len(data), _WRITE_BYTES):
            piece = memoryview(data)[start : start + _WRITE_BYTES]
            # A write usually fits into the socket's buffer, and the last one then need not yield.
            if (sent := self._stream.send_now(piece)) < len(piece):
                await self._stream.send_all(piece[sent:])
            if self._share.nbytes:
                self._share.progressed()
        self._sending = False
        self._nbytes -= len(data)
        if self._share.nbytes:
            self._shrunk()
        if self._frames:
            await trio.lowlevel.checkpoint()

    def _shrunk(self) -> None:
        self._share.resize(self._nbytes if self._nbytes > _FREE_BYTES else 0)
        if self._refused and self._nbytes < _DELIVERY_BYTES:
            self._refused = False
            self._on_room()

    def _take(self) -> list[bytes]:
        taken: list[bytes] = []
        nbytes = 0
        while self._frames and nbytes < _WRITE_BYTES:
            taken.append(self._frames.popleft())
            nbytes += len(taken[-1])
        return taken
