"""A gate that lets a backup pause the relay of a partition's outbox."""

from collections.abc import Callable
from math import inf
from typing import Final

import trio

_POLL_S: Final = 0.02


class EffectRelayGate:
    """Counts the relay's steps, so that a backup can verify that its pause held."""

    def __init__(self) -> None:
        self.steps = 0
        self._until_s = -inf

    def pause(self, duration_ms: int) -> None:
        """Start no step for `duration_ms`; 0 ends a pause."""
        self._until_s = trio.current_time() + duration_ms / 1000

    async def wait(self, unless: Callable[[], bool] = lambda: False) -> bool:
        """Wait for the end of a pause. Return False instead as soon as `unless` holds."""
        while trio.current_time() < self._until_s:
            if unless():
                return False
            await trio.sleep(_POLL_S)
        return True

    async def step(self) -> None:
        """Wait until entries may be sent or confirmed."""
        await self.wait()
        self.steps += 1
