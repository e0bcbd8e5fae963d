"""A reusable broadcast notification."""

from __future__ import annotations

import anyio


class Signal:
    """A notification that wakes all current waiters. It is not remembered for later ones."""

    def __init__(self) -> None:
        self._next = anyio.Event()

    def fire(self) -> None:
        """Wake all waiters."""
        self._next.set()
        self._next = anyio.Event()

    async def wait(self) -> None:
        """Wait until the signal is next fired. Earlier notifications do not count."""
        await self._next.wait()
