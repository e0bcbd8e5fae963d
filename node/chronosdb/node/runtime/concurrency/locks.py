"""Locks that trio lacks: one for callbacks, and one per key."""

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager

import trio


class LogLock:
    """The lock of one log: a fair mutex that, unlike trio's, belongs to no task.

    One callback can therefore take it, and another release it. It has two parts. A callback only
    stages records in memory, and takes just the main part. A task may also use the log's files, so
    `async with` takes both the main part and `files`.
    """

    def __init__(self) -> None:
        #: A callback takes the lock by checking that this is False, and setting it.
        self.is_held = False
        self._waiting = trio.lowlevel.ParkingLot()
        #: Guards the log's files. Background work, such as a sync, takes only this, so that records
        #: can still be staged meanwhile.
        self.files = trio.Semaphore(1)

    def release(self) -> None:
        """Pass the lock to the task that has waited longest, or else free it."""
        assert self.is_held
        if self._waiting:
            self._waiting.unpark()
        else:
            self.is_held = False

    async def __aenter__(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        if self.is_held:
            await self._waiting.park()
        else:
            self.is_held = True
        try:
            await self.files.acquire()
        except BaseException:
            self.release()
            raise

    async def __aexit__(self, *_: object) -> None:
        self.files.release()
        self.release()


class KeyedLock[K: Hashable]:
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
