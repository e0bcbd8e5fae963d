"""Gives processes a part of a core, as a container's CPU limit does."""

import os
import signal
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

#: An idle process saves up its share of at most this long, which is the period of Linux's quotas.
_PERIOD_S: Final = 0.1
_CHECK_S: Final = 0.01


@contextmanager
def throttled(pids: Sequence[int], share: float) -> Iterator[None]:
    """Stop each process whenever it has used more than `share` of a core."""
    ended = threading.Event()
    threads = [
        threading.Thread(target=_throttle, args=(pid, share, ended)) for pid in pids if share < 1
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        ended.set()
        for thread in threads:
            thread.join()


def _throttle(pid: int, share: float, ended: threading.Event) -> None:
    cpu_clock = ~pid << 3 | 2  # What clock_getcpuclockid(3) returns on Linux.
    with suppress(OSError):  # The process has ended.
        used_s = time.clock_gettime(cpu_clock)
        paid_until_s = time.monotonic()
        while not ended.wait(_CHECK_S * min(1, 4 * share)):
            before_s, used_s = used_s, time.clock_gettime(cpu_clock)
            now_s = time.monotonic()
            paid_until_s = max(paid_until_s, now_s - _PERIOD_S) + (used_s - before_s) / share
            if paid_until_s > now_s:
                os.kill(pid, signal.SIGSTOP)
                ended.wait(paid_until_s - now_s)
                os.kill(pid, signal.SIGCONT)
