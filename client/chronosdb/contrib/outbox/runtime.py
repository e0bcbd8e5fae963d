"""The relay's monotonic clock, its threads, and its access to a SQL connection's socket."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic as now_s
from typing import TypeAlias

__all__ = ["Pause", "cut", "in_background", "now_s"]

#: Waits for some seconds, or until the thread is to stop, and returns whether it is.
Pause: TypeAlias = Callable[[float], bool]


@contextmanager
def in_background(
    function: Callable[[Pause], None], name: str, linger_s: Callable[[], float] = lambda: 0
) -> Iterator[None]:
    """Run `function` in a thread during a block. Then wait at most `linger_s()` for it to stop.

    The thread does not delay the interpreter's exit.
    """
    stop = threading.Event()
    thread = threading.Thread(target=function, args=(stop.wait,), name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(max(0, linger_s()))


def cut(descriptor: int) -> None:
    """Shut down a socket that a driver owns, so that the driver's wait ends with an error."""
    with socket.socket(fileno=socket.dup(descriptor)) as copy:
        copy.shutdown(socket.SHUT_RDWR)
