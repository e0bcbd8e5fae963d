"""A peer's bounded send queue, which drops frames instead of blocking.

Blocking would let one slow node stall all others. Peer protocols already tolerate loss, because
connections can break.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from chronosdb.node.runtime.clock import Signal

#: Frames that would exceed this queue size are dropped.
BYTES_MAX: Final = 32 * 1024 * 1024
#: Above this queue size, senders should hold back large frames.
_BACKPRESSURE_BYTES: Final = 4 * 1024 * 1024
#: The target size of one write.
_WRITE_BYTES: Final = 256 * 1024


class Outbox:
    """The frames waiting to be sent on one connection."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[int, bytes]] = deque()
        #: Invariant: the total size of the queued bodies.
        self._nbytes = 0
        self._filled = Signal()

    @property
    def has_capacity(self) -> bool:
        """Whether the queue can take a large frame."""
        return self._nbytes < _BACKPRESSURE_BYTES

    def add(self, channel: int, body: bytes) -> bool:
        """Queue a frame; return False if it is dropped."""
        if self._nbytes + len(body) > BYTES_MAX:
            return False
        self._waiting.append((channel, body))
        self._nbytes += len(body)
        self._filled.set()
        return True

    async def take(self) -> list[tuple[int, bytes]]:
        """Wait for a frame, then dequeue a batch for one write."""
        while not self._waiting:
            await self._filled.wait()
        taken, nbytes = [], 0
        while self._waiting and nbytes < _WRITE_BYTES:
            taken.append(self._waiting.popleft())
            nbytes += len(taken[-1][1])
        self._nbytes -= nbytes
        return taken
