"""Message ids for events published without one.

An id is 32 hex digits: 48 bits of epoch ms, then 80 random bits, much like UUIDv7. Ids sort in
creation order, so inserts go to the end of the node's id index.
"""

from __future__ import annotations

from chronosdb.client.runtime.seams import Seams

_RANDOM_BYTES = 10


class IdGenerator:
    """A generator of strictly increasing ids, even if the clock goes backwards.

    Any thread may use it. The ids of calls that overlap are distinct, but in no particular order.
    """

    def __init__(self, seams: Seams) -> None:
        self._seams = seams
        #: Holds the lowest id that may be used next. A call pops it, which is atomic, so that two
        #: threads cannot both use it.
        self._next = [0]

    def take(self, count: int) -> list[str]:
        """Return `count` new consecutive ids."""
        random = int.from_bytes(self._seams.random_bytes(_RANDOM_BYTES), "big")
        first = self._seams.now_ms() << 8 * _RANDOM_BYTES | random
        try:  # noqa: SIM105 - `suppress` is slower
            first = max(first, self._next.pop())
        except IndexError:
            pass
        self._next = [first + count]
        return [f"{value:032x}" for value in range(first, first + count)]

    def token(self) -> bytes:
        """Return 16 unique bytes that identify a request across its retries."""
        return bytes.fromhex(self.take(1)[0])
