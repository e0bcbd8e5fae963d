"""Lets synchronous code on the event loop read from disk, without a slow disk freezing the loop.

Such a read nearly always finds its page cached, but LevelDB cannot say so in advance. The code
therefore runs as an *attempt*, during which a thread makes each read while the loop waits for it.
If a read takes long, it raises `ReadNeeded`, which abandons the attempt. The caller awaits the end
of that read, and then runs the code again from the start.

The results of earlier reads are kept between attempts, so each attempt gets further than the last,
however slow the disk or the CPU is.
"""

import threading
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final, final


class ReadNeeded(Exception):
    """The caller needs data from disk: await `read`, which keeps the data, and call again."""

    def __init__(self, read: Callable[[], Awaitable[None]]) -> None:
        super().__init__()
        self.read = read


@final
class KeptReads(dict[Hashable, Any]):
    """The results that one piece of work has read so far, kept from one attempt to the next.

    Each source of data stores its results under a key of its own choice, and must itself check
    whether they are still current.
    """

    __slots__ = ("attempts",)

    def __init__(self) -> None:
        #: The number of attempts so far. When it has changed, other tasks may have written
        #: meanwhile.
        self.attempts = 0

    def attempt[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call `function` as one attempt, in which its reads use and add to the kept results.

        The function must be safe to abandon at any read, and to call again.

        Raises:
            ReadNeeded: a read is slow. Await the exception's `read` before the next attempt.
        """
        self.attempts += 1
        outer, CURRENT.reads = CURRENT.reads, self
        try:
            return function(*args)
        finally:
            CURRENT.reads = outer


class _Current(threading.local):
    reads: KeptReads | None = None


#: `CURRENT.reads` belongs to the calling thread's attempt. Outside of an attempt it is None, and
#: reads simply block.
CURRENT: Final = _Current()


def once[T](key: Hashable, function: Callable[[], T]) -> T:
    """Call `function`, unless an earlier attempt of the same work has its result under `key`.

    The result must depend only on `key`. As soon as the function returns, its result is kept in
    place of the reads that it made.
    """
    if (reads := CURRENT.reads) is None:
        return function()
    if isinstance(kept := reads.setdefault(key, KeptReads()), KeptReads):
        kept = reads[key] = kept.attempt(function)
    result: T = kept
    return result


def try_read[*Ts, T](function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Make a single attempt, for a caller that can do without the result. May raise ReadNeeded."""
    return KeptReads().attempt(function, *args)


async def read_retrying[*Ts, T](
    function: Callable[[*Ts], T], *args: *Ts, resumed: Callable[[], object] = object
) -> T:
    """Call `function` in repeated attempts, awaiting each slow read, and return its result.

    Other tasks can run only between two attempts. `resumed` is called before each further attempt,
    and can raise if the work should not go on.
    """
    reads = KeptReads()
    while True:
        try:
            return reads.attempt(function, *args)
        except ReadNeeded as needed:
            await needed.read()
        resumed()
