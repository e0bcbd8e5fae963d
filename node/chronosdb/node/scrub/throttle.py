"""The scrub's rate limit. Its reads are steps of heavy work besides."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio

from chronosdb.wal.scrub import STEP_BYTES

#: The pause after a step is at least this multiple of the step's duration, up to `_BACKOFF_MAX_S`.
#: The scrub thus works a tenth of the time at most, and slows down when the node or its disk is busy.
_BACKOFF: Final = 9
_BACKOFF_MAX_S: Final = 1.0


class Throttle:
    """Limits the scrub's bytes per second by pausing between its reads."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._turn = trio.Lock()
        self._pause_s = 0.0

    @asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Wait until the rate limit allows the scrub's next read."""
        async with self._turn:
            await trio.sleep(self._pause_s)
            self._pause_s = STEP_BYTES / self._bytes_per_s
            began_s = trio.current_time()
            try:
                yield
            finally:
                backoff_s = min(_BACKOFF * (trio.current_time() - began_s), _BACKOFF_MAX_S)
                self._pause_s = max(self._pause_s, backoff_s)

    def charge(self, nbytes: int) -> None:
        """Count the bytes that the scrub has just read against its rate limit."""
        self._pause_s = max(self._pause_s, nbytes / self._bytes_per_s)
