"""The queue of outgoing frames of a connection.

One writer sends the queued frames together. A burst of small requests therefore costs one system
call, and a cancelled caller cannot leave a partial frame on the stream.
"""

from collections import deque
from collections.abc import Callable
from typing import TypeAlias

import anyio

from chronosdb.client.runtime.seams import this_thread
from chronosdb.client.runtime.signal import event_factory

#: A frame, or a function that builds it just before it is written.
Outgoing: TypeAlias = bytes | Callable[[], bytes]


class FrameQueue:
    """A queue of frames to send. The connection's limit on requests in flight bounds its size."""

    def __init__(self) -> None:
        self._new_event = event_factory()
        self._frames: deque[Outgoing] = deque()
        #: Invariant: set exactly when frames are queued, ignoring those from other threads.
        self._filled = self._new_event()
        #: Set when everything is written; None if no task is waiting for that.
        self._idle: anyio.Event | None = None
        #: True while the writer has sent everything and is waiting for frames.
        self._waiting = False
        self._thread = this_thread()

    @property
    def is_idle(self) -> bool:
        """Whether all frames have been written."""
        return self._waiting and not self._frames

    def push(self, outgoing: Outgoing) -> None:
        """Queue a frame for sending, and wake the connection's writer task."""
        self._frames.append(outgoing)
        # The finalizer of an abandoned replay can push from any thread. Other threads cannot wake
        # the writer, so that frame goes out with the next one, at the latest a keep-alive ping.
        if this_thread() == self._thread:
            self._filled.set()

    async def take(self, limit: int) -> bytes:
        """Wait for queued frames, then remove and return up to about `limit` bytes of them.

        Only the connection's writer task calls this. Each call signals that the frames taken
        earlier have been sent.
        """
        if not self._frames:
            if self._idle is not None:
                self._idle.set()
                self._idle = None
            self._waiting = True
            await self._filled.wait()
            self._waiting = False
        return self.take_nowait(limit)

    def take_nowait(self, limit: int | None = None) -> bytes:
        """Remove queued frames and return their bytes, without waiting for new frames.

        If `limit` is given, stop once that many bytes have been taken.
        """
        taken: list[bytes] = []
        size = 0
        while self._frames and (limit is None or size < limit):
            outgoing = self._frames.popleft()
            taken.append(outgoing if isinstance(outgoing, bytes) else outgoing())
            size += len(taken[-1])
        if not self._frames and self._filled.is_set():
            self._filled = self._new_event()
        return taken[0] if len(taken) == 1 else b"".join(taken)

    def abandon(self) -> None:
        """Stop `idle` from waiting, because the writer has ended."""
        if self._idle is not None:
            self._idle.set()

    async def idle(self) -> None:
        """Wait until all queued frames have been written to the connection."""
        if not self.is_idle:
            self._idle = self._idle or anyio.Event()
            await self._idle.wait()
