"""The transport's clock, randomness, threads and sockets. They cooperate with gevent's patches."""

import atexit
import os
import socket
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from typing import Final

_THREADS: Final = 32


def thread_id() -> int:
    """Return the identifier of the current thread."""
    return threading.get_ident()


def now_s() -> float:
    """Return the time of a monotonic clock."""
    return time.monotonic()


def sleep(seconds: float) -> None:
    """Pause the calling thread."""
    time.sleep(seconds)


def new_id() -> str:
    """Return a random UUID."""
    return str(uuid.uuid4())


def new_lock() -> AbstractContextManager[object]:
    """Return a reentrant lock, because Celery cancels consumers in signal handlers."""
    return threading.RLock()


def start_daemon(function: Callable[[], None], name: str) -> None:
    """Run `function` in a thread that does not delay interpreter exit."""
    threading.Thread(target=function, name=name, daemon=True).start()


def run_each[T, R](function: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Call a function that waits for requests with each item, many at a time."""
    # Once the main thread has ended, as in an `atexit` function, a pool accepts no work.
    if len(items) <= 1 or not threading.main_thread().is_alive():
        return list(map(function, items))
    with ThreadPoolExecutor(_THREADS, "chronosdb-celery") as threads:
        return list(threads.map(function, items))


def at_exit(function: Callable[[], None]) -> None:
    """Call `function` when this process exits, but not when a forked child does."""
    process = os.getpid()
    atexit.register(lambda: function() if os.getpid() == process else None)


class Waker:
    """A file descriptor that any thread can make readable."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._woken = False
        # Celery never closes the connections in its pools.
        for end in (self._reader, self._writer):
            weakref.finalize(self, end.close).atexit = False

    def fileno(self) -> int:
        """Return the descriptor to wait for."""
        return self._reader.fileno()

    def wake(self) -> None:
        """End the current or the next `wait`."""
        if not self._woken:
            self._woken = True
            with suppress(OSError):  # It is closed.
                self._writer.send(b"\0")

    def wait(self, timeout_s: float | None) -> None:
        """Wait for a `wake` or the timeout.

        Look for work afterwards in either case, because a `wake` that arrives as this returns does
        not end the next wait.
        """
        if self._reader.gettimeout() != timeout_s:
            self._reader.settimeout(timeout_s)
        with suppress(TimeoutError, BlockingIOError):
            self._reader.recv(64)
        self._woken = False

    def close(self) -> None:
        """Close the descriptors."""
        self._reader.close()
        self._writer.close()
