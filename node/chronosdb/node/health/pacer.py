"""Keeps a walk over thousands of partitions from delaying timers."""

from __future__ import annotations

from typing import Final

import trio

_BATCH: Final = 64


class Pacer:
    """Yields to the event loop once per batch of steps."""

    def __init__(self) -> None:
        self._steps = 0

    async def step(self) -> None:
        """Count one item of work."""
        self._steps += 1
        if self._steps % _BATCH == 0:
            await trio.lowlevel.checkpoint()
