"""The limit on a buffered publisher's events, which other threads can also use."""

from __future__ import annotations

from collections import OrderedDict

import anyio
import anyio.lowlevel


class Capacity:
    """A number of places, each with one holder. Tasks that wait for one are served in order."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._holders: set[object] = set()
        self._waiting: OrderedDict[object, anyio.Event] = OrderedDict()

    def try_acquire(self, holder: object) -> bool:
        """Take a place if one is free and no task waits. Safe in any thread and in signal handlers.

        A failure must be followed by `acquire` or `release`, because it may have kept a task waiting.
        """
        return not self._waiting and self._add(holder)

    async def acquire(self, holder: object) -> None:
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

    def release(self, holder: object) -> None:
        """Free the place of `holder`, if it has one."""
        self._holders.discard(holder)
        self._admit()

    def _admit(self) -> None:
        while self._waiting and self._add(next(iter(self._waiting))):
            self._waiting.popitem(last=False)[1].set()

    def _add(self, holder: object) -> bool:
        self._holders.add(holder)  # Before the check, so that two threads cannot both pass it.
        if len(self._holders) <= self._limit:
            return True
        self._holders.discard(holder)
        return False
