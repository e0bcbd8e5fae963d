"""Queues that each get a task for as long as they have work."""

from collections import deque
from collections.abc import Awaitable, Callable

import trio

from chronosdb.node.runtime.concurrency.signal import Signal


class Lanes[Key, Lane](dict[Key, Lane]):
    """The open lanes. Invariant: each has a task, or is in `_unstarted`."""

    def __init__(self) -> None:
        self._unstarted: deque[Key] = deque()
        self._wake = Signal()
        self._scope = trio.CancelScope()

    def open(self, key: Key, lane: Lane) -> None:
        """Add a lane. Its task starts soon."""
        self[key] = lane
        self._unstarted.append(key)
        self._wake.set()

    def stop(self) -> None:
        """Cancel the lanes' tasks, and end `run`."""
        self._scope.cancel()

    async def run(self, drain: Callable[[Lane], Awaitable[None]]) -> None:
        """Run `drain` on each lane, and remove the lane when that returns."""

        async def drain_and_remove(key: Key) -> None:
            await drain(self[key])
            del self[key]

        with self._scope:
            async with trio.open_nursery() as nursery:
                while True:
                    while self._unstarted:
                        nursery.start_soon(drain_and_remove, self._unstarted.popleft())
                    await self._wake.wait()
