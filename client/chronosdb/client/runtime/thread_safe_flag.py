"""A flag through which signal handlers and other threads wake a task."""

import asyncio
from contextlib import suppress
from typing import Any

import anyio
from anyio.lowlevel import current_token


class ThreadSafeFlag:
    """A flag that is created and awaited on an event loop, and may be set from anywhere."""

    def __init__(self) -> None:
        self.is_set = False
        self._event = anyio.Event()
        # anyio's own calls into a loop wait for the result, which would deadlock a signal handler.
        loop: Any = current_token().native_token
        on_asyncio = isinstance(loop, asyncio.AbstractEventLoop)
        self._call_soon = loop.call_soon_threadsafe if on_asyncio else loop.run_sync_soon

    def set(self) -> None:
        """Set the flag without blocking or taking a lock."""
        self.is_set = True
        with suppress(RuntimeError):  # The event loop has ended.
            self._call_soon(self._event.set)

    async def wait(self) -> None:
        """Wait until the flag is set."""
        await self._event.wait()
