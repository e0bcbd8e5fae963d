"""The limits on a buffered publisher's events and bytes, which other threads can also use."""

from collections import OrderedDict
from typing import Protocol

import anyio
import anyio.lowlevel


class Holder(Protocol):
    """What takes a place."""

    nbytes: int


class Capacity:
    """A number of places, each with one holder. Tasks that wait for one are served in order.

    No place is given out while the holders have `max_bytes`, so the last one can exceed that.
    """

    def __init__(self, limit: int, max_bytes: int) -> None:
        self._limit = limit
        self._max_bytes = max_bytes
        #: The bytes that count for each holder. Invariant: they total `_nbytes`. Both change without
        #: a call in between, so neither a thread switch nor a signal handler can separate them.
        self._holders: dict[Holder, int] = {}
        self._nbytes = 0
        self._waiting: OrderedDict[Holder, anyio.Event] = OrderedDict()

    @property
    def lacks_bytes(self) -> bool:
        """Whether the limit on bytes is reached."""
        return self._nbytes >= self._max_bytes

    def try_acquire(self, holder: Holder) -> bool:
        """Take a place if one is free and no task waits. Safe in any thread and in signal handlers.

        A failure must be followed by `acquire` or `release`, because it may have kept a task waiting.
        """
        return not self._waiting and self._add(holder)

    async def acquire(self, holder: Holder) -> None:
        """Wait for a place, and take it."""
        try:
            if self.try_acquire(holder):
                await anyio.lowlevel.checkpoint()
            else:
                admitted = self._waiting[holder] = anyio.Event()
                self._admit()
                await admitted.wait()
        except BaseException:
            self._waiting.pop(holder, None)
            self.release(holder)
            raise

    def release(self, holder: Holder) -> None:
        """Free the place of `holder`, if it has one."""
        if holder in self._holders:
            self._nbytes -= self._holders[holder]
            del self._holders[holder]
        if self._waiting:
            self._admit()

    def exempt(self, holder: Holder) -> None:
        """Stop counting the bytes of a holder, which keeps its place."""
        self._nbytes -= self._holders[holder]
        self._holders[holder] = 0
        self._admit()

    def _admit(self) -> None:
        while self._waiting and self._add(next(iter(self._waiting))):
            self._waiting.popitem(last=False)[1].set()

    def _add(self, holder: Holder) -> bool:
        if self._nbytes >= self._max_bytes:
            return False
        # Before the check, so that two threads cannot both pass it.
        self._holders[holder] = nbytes = holder.nbytes
        self._nbytes += nbytes
        if len(self._holders) <= self._limit:
            return True
        self._nbytes -= nbytes
        del self._holders[holder]
        return False
