"""A peer's bounded send queue, which drops frames instead of blocking.

Blocking would let one slow node stall all others. Peer protocols already tolerate loss, because
connections can break.
"""

from collections import deque
from math import inf
from typing import Final

import trio

from chronosdb.node.peers.frames import Sealer
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.network.streams import Stream

#: Frames that would exceed this queue size are dropped.
BYTES_MAX: Final = 32 * 1024 * 1024
#: Above this queue size, senders should hold back large frames.
_BACKPRESSURE_BYTES: Final = 4 * 1024 * 1024
#: The target size of one write.
_WRITE_BYTES: Final = 256 * 1024
_SLOW_WRITE_S: Final = 0.2


class SendQueue:
    """The frames waiting to be sent on one connection."""

    def __init__(self, stream: trio.abc.Stream, sealer: Sealer) -> None:
        self._stream = stream
        self._sealer = sealer
        self._send_now = stream.send_now if isinstance(stream, Stream) else lambda _data: 0
        self._waiting: deque[bytes] = deque()
        #: Invariant: the size of the queued frames and of the write under way.
        self._nbytes = 0
        self._filled = Signal()
        self._writing_since_s = inf

    @property
    def is_slow(self) -> bool:
        """Whether the write under way has taken long."""
        return trio.current_time() - self._writing_since_s > _SLOW_WRITE_S

    @property
    def has_capacity(self) -> bool:
        """Whether the queue can take a large frame."""
        return self._nbytes < _BACKPRESSURE_BYTES

    def add(self, channel: int, body: bytes) -> bool:
        """Send a frame, or queue what the connection cannot take now; return False if dropped."""
        if self._nbytes + len(body) > BYTES_MAX:
            return False
        frame = self._sealer.seal(channel, body)
        if self._nbytes or (frame := frame[self._send_now(frame) :]):
            self._waiting.append(frame)
            self._nbytes += len(frame)
            self._filled.set()
        return True

    async def pump(self) -> None:
        """Write the queued frames, until cancelled or the connection breaks."""
        while True:
            while not self._waiting:
                await self._filled.wait()
            taken = []
            nbytes = 0
            while self._waiting and nbytes < _WRITE_BYTES:
                taken.append(self._waiting.popleft())
                nbytes += len(taken[-1])
            self._writing_since_s = trio.current_time()
            await self._stream.send_all(b"".join(taken))
            self._writing_since_s = inf
            self._nbytes -= nbytes
