"""Per-key locks that exist only while they are held or awaited."""

from __future__ import annotations

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from typing import Generic, TypeVar

import trio

K = TypeVar("K", bound=Hashable)


class KeyedLock(Generic[K]):
    """A set of mutexes, one per key, created on demand."""

    def __init__(self) -> None:
        self._locks: dict[K, trio.Lock] = {}

    def __len__(self) -> int:
        """Return the number of keys whose lock is held or awaited."""
        return len(self._locks)

    def is_held(self, key: K) -> bool:
        """Return whether a task holds or awaits the lock for `key`."""
        return key in self._locks

    @asynccontextmanager
    async def exclusive(self, key: K) -> AsyncIterator[None]:
        """Hold the lock for `key` while the block runs."""
        lock = self._locks.setdefault(key, trio.Lock())
        try:
            async with lock:
                yield
        finally:
            if not lock.locked() and self._locks.get(key) is lock:
                del self._locks[key]
