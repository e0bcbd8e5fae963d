"""Reads that synchronous code makes on the event loop, without letting a hung disk freeze it.

Such a read nearly always finds its page cached, but LevelDB cannot say so in advance. Inside
`briefly`, a thread therefore makes each read while the loop waits for it. If that takes long, the
code is abandoned with `ReadStalled`, and is run again once the read has brought its page in.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar, TypeVarTuple

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class ReadStalled(Exception):
    """A read on the event loop has not returned. `wait` returns once it has."""

    def __init__(self, wait: Callable[[], Awaitable[None]]) -> None:
        super().__init__()
        self.wait = wait


class _Section(threading.local):
    is_brief = False


#: Says whether the calling thread is inside `briefly`.
SECTION: Final = _Section()


def briefly(function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call `function`, which must be safe to abandon at any read and to call again.

    Raises:
        ReadStalled: one of its reads waits for the disk.
    """
    SECTION.is_brief = True
    try:
        return function(*args)
    finally:
        SECTION.is_brief = False


async def patiently(function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call `function` as `briefly` does, until it succeeds. Other tasks run only after a stall."""
    while True:
        try:
            return briefly(function, *args)
        except ReadStalled as stalled:
            await stalled.wait()
