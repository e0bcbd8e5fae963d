"""Virtual time while a worker's `def` handlers run in real threads."""

from __future__ import annotations

from typing import Protocol

import trio
from trio.testing import MockClock


class _Flag(Protocol):
    def is_set(self) -> bool: ...


class HandlerThreads:
    """A waiter that lets the clock run at real speed, without jumps, while any thread works."""

    def __init__(self, clock: MockClock) -> None:
        self._clock = clock
        self._idle_rate = clock.rate
        self._working = 0

    async def wait(self, returned: _Flag) -> None:
        """Wait for a thread without blocking, because the clock jumps once all tasks block."""
        self._working += 1
        self._clock.rate = 1.0
        try:
            while not returned.is_set():
                await trio.lowlevel.checkpoint()
        finally:
            self._working -= 1
            if not self._working:
                self._clock.rate = self._idle_rate
