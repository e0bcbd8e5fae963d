"""A limit on concurrent requests, of which no single lane can use all."""

from collections import Counter
from collections.abc import Hashable
from typing import Final, final

import trio

#: A lane gets a slot only while it holds fewer than this many times the free ones.
_SHARE: Final = 4


@final
class FairSlots:
    """One lane can hold `limit` slots, and all together a quarter more.

    The more lanes are stuck, the fewer each holds, so some slots stay free for the others. This is
    the dynamic threshold of Choudhury and Hahne. A freed slot goes to the lane that holds fewest.
    """

    def __init__(self, limit: int) -> None:
        self._free = limit + limit // _SHARE
        self._held = Counter[Hashable]()
        self._waiting: dict[Hashable, trio.lowlevel.ParkingLot] = {}

    def take(self, lane: Hashable) -> bool:
        """Take a slot if the lane may have one at once."""
        if self._held[lane] >= _SHARE * self._free:
            return False
        self._held[lane] += 1
        self._free -= 1
        return True

    async def wait(self, lane: Hashable) -> None:
        """Wait for a slot that `take` has refused."""
        queue = self._waiting.setdefault(lane, trio.lowlevel.ParkingLot())
        try:
            await queue.park()
        finally:
            if not queue and self._waiting.get(lane) is queue:
                del self._waiting[lane]

    def release(self, lane: Hashable) -> None:
        """Give a slot back."""
        self._free += 1
        self._held[lane] -= 1
        if not self._held[lane]:
            del self._held[lane]
        while waiting := [one for one, queue in self._waiting.items() if queue]:
            if not self.take(first := min(waiting, key=self._held.__getitem__)):
                break
            self._waiting[first] = queue = self._waiting.pop(first)  # Equal lanes take turns.
            queue.unpark()

    def backlog(self, lane: Hashable) -> int:
        """Return how many requests would wait, if every waiting lane had as many as this one."""
        return len(self._waiting.get(lane, ())) * len(self._waiting)
