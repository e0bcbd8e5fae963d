"""Yields to the event loop during long loops over partitions, so that timers fire on time.

This is for the status and the metrics. They read only memory, and must answer in time however much
heavy work is queued, so they take no steps of `HeavyWork`.
"""

from typing import Final

import trio

_BATCH: Final = 64


class Yielder:
    """Makes a long loop yield to the event loop at regular intervals."""

    def __init__(self) -> None:
        self._steps = 0

    async def step(self) -> None:
        """Count one loop iteration, and yield to the event loop after each batch of them."""
        self._steps += 1
        if self._steps % _BATCH == 0:
            await trio.lowlevel.checkpoint()
