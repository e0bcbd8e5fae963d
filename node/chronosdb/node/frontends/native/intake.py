"""A connection's part of the node's input budget: the large request that it is receiving."""

from collections.abc import Callable
from typing import Final

from chronosdb.node.runtime.resources.budget import STEP_BYTES, Budget, Share

#: A frame up to this size never waits, so that acks, pings and small publishes always get through.
_SMALL_BYTES: Final = 64 * 1024


class Intake(Share):
    """Reserves a frame's whole size before the rest is read, so that each admitted one can finish."""

    __slots__ = ("_received",)

    def __init__(self, budget: Budget, evict: Callable[[], None]) -> None:
        super().__init__(budget, evict)
        self._received = 0

    def note_progress(self, received: int) -> None:
        """Note how many bytes of an incomplete frame have arrived."""
        if self.nbytes and received >= self._received + STEP_BYTES:
            self._received = received
            self.progressed()

    def may_continue(self, size: int) -> bool:
        """Return whether a frame of `size` bytes may be read further. If not, await `reserve`."""
        return size <= _SMALL_BYTES or bool(self.nbytes)

    async def reserve(self, size: int) -> None:
        """Wait for room for a frame. Call `resize(0)` once the frame is complete."""
        with await self._budget.turn(urgent=True):
            self._received = 0
            self.resize(size)
