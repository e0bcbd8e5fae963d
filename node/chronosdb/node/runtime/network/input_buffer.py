"""A connection's input, which arrives while the connection's task does other work."""

from collections.abc import Callable
from typing import Final, final

from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.network.streams import Stream

#: Reading pauses while the buffer holds this much, until its owner asks for more.
_PAUSE_BYTES: Final = 64 * 1024


@final
class InputBuffer:
    """Collects a stream's input without a task, and so notices a disconnect at any time."""

    __slots__ = ("_is_reading", "_stream", "changed", "data", "has_ended", "intercept", "on_end")

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        #: Wakes the task in `fill`.
        self.changed = Signal()
        self._is_reading = False
        #: The owner deletes what it has handled.
        self.data = bytearray()
        self.has_ended = False
        #: Called when the input ends, possibly outside of any task.
        self.on_end: Callable[[], None] | None = None
        #: Sees the data that arrives while the buffer is empty, and tells whether it has handled it.
        self.intercept: Callable[[bytes | bytearray | memoryview], bool] | None = None

    async def fill(self) -> bool:
        """Wait until `data` has grown. Return False if the input has ended instead."""
        size = len(self.data)
        self._read()
        while len(self.data) == size and not self.has_ended:
            self.changed.raised = False
            await self.changed.wait()
        return len(self.data) > size

    def take(self, size: int) -> bytes:
        """Remove and return up to `size` bytes."""
        taken = bytes(self.data[:size])
        del self.data[:size]
        return taken

    def resume(self) -> None:
        """Go on reading, if the owner has made room."""
        if not self._is_reading and len(self.data) < _PAUSE_BYTES:
            self._read()

    def end(self) -> None:
        """Take no more input."""
        self.has_ended = True
        self.changed.set()
        if self.on_end is not None:
            self.on_end()

    def _read(self) -> None:
        if not (self._is_reading or self.has_ended):
            self._is_reading = True
            self._stream.start_receiving(self._received)

    def _received(self, data: bytes | bytearray | memoryview) -> bool:
        if not data or self.has_ended:
            self.end()
            return False
        if self.intercept is not None and not self.data and self.intercept(data):
            return True
        self.data += data
        self.changed.set()
        self._is_reading = len(self.data) < _PAUSE_BYTES
        return self._is_reading
