"""Reads that synchronous code makes on the event loop, without letting a slow disk freeze it.

Such a read nearly always finds its page cached, but LevelDB cannot say so in advance. Inside an
*attempt*, a thread therefore makes each read while the loop waits for it. If that takes long, the
attempt is abandoned with `ReadNeeded`, and repeated once the read has ended. The results of all
its reads are kept, so each attempt gets further than the last, however slow the disk or the CPU is.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final, TypeVar, TypeVarTuple, final

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class ReadNeeded(Exception):
    """The caller needs data from disk: await `read`, which keeps the data, and call again."""

    def __init__(self, read: Callable[[], Awaitable[None]]) -> None:
        super().__init__()
        self.read = read


@final
class KeptReads(dict[Hashable, Any]):
    """What one piece of work has read so far. Each reader chooses its keys and checks its values."""

    __slots__ = ("attempts",)

    def __init__(self) -> None:
        #: Changes with each attempt. Between two of them, other tasks may have written.
        self.attempts = 0

    def attempt(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call `function`, which must be safe to abandon at any read and to call again.

        Raises:
            ReadNeeded: await its `read` before the next attempt.
        """
        self.attempts += 1
        outer, CURRENT.reads = CURRENT.reads, self
        try:
            return function(*args)
        finally:
            CURRENT.reads = outer


class _Current(threading.local):
    reads: KeptReads | None = None


#: The attempt that the calling thread is in. Outside of one, reads simply block.
CURRENT: Final = _Current()


def once(key: Hashable, function: Callable[[], T]) -> T:
    """Return a result that depends only on `key`. Later attempts keep it in place of its reads."""
    if (reads := CURRENT.reads) is None:
        return function()
    if isinstance(kept := reads.setdefault(key, KeptReads()), KeptReads):
        kept = reads[key] = kept.attempt(function)
    result: T = kept
    return result


def briefly(function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Make a single attempt, for a caller that can do without the result. May raise ReadNeeded."""
    return KeptReads().attempt(function, *args)


async def patiently(
    function: Callable[[*Ts], T], *args: *Ts, resumed: Callable[[], object] = object
) -> T:
    """Make attempts until one succeeds. Other tasks run only between two, before `resumed`."""
    reads = KeptReads()
    while True:
        try:
            return reads.attempt(function, *args)
        except ReadNeeded as needed:
            await needed.read()
        resumed()
