"""Message ids for events published without one.

An id is 32 hex digits: 48 bits of epoch ms, then 80 random bits, much like UUIDv7. Ids sort in
creation order, so inserts go to the end of the node's id index.
"""

from collections.abc import Callable

from chronosdb.client.runtime.seams import Seams

_RANDOM_BYTES = 10


def new_ids(now_ms: int, random_bytes: Callable[[int], bytes], count: int) -> list[str]:
    """Return `count` consecutive ids, for a caller that keeps no generator."""
    return _texts(_first(now_ms, random_bytes), count)


def _first(now_ms: int, random_bytes: Callable[[int], bytes]) -> int:
    return now_ms << 8 * _RANDOM_BYTES | int.from_bytes(random_bytes(_RANDOM_BYTES), "big")


def _texts(first: int, count: int) -> list[str]:
    return [f"{value:032x}" for value in range(first, first + count)]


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
        first = _first(self._seams.now_ms(), self._seams.random_bytes)
        try:  # noqa: SIM105 - `suppress` is slower
            first = max(first, self._next.pop())
        except IndexError:
            pass
        self._next = [first + count]
        return _texts(first, count)

    def following(self) -> str:
        """Return one new id. Unlike `take`, this draws random bits only once in a millisecond."""
        try:
            number = self._next.pop()
        except IndexError:
            number = 0
        now_ms = self._seams.now_ms()
        if not number or number >> 8 * _RANDOM_BYTES < now_ms:
            number = _first(now_ms, self._seams.random_bytes)
        self._next = [number + 1]
        return f"{number:032x}"

    def token(self) -> bytes:
        """Return 16 unique bytes that identify a request across its retries."""
        return bytes.fromhex(self.take(1)[0])
