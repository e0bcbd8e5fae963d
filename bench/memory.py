"""A process's resident memory, with its own pages and its mapped files apart.

The kernel can reclaim the pages of mapped files at any time, so only the former must fit.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from bench.host import resident_bytes

_SAMPLE_S: Final = 0.05


@dataclass(slots=True)
class Memory:
    """Two amounts of resident memory."""

    own_bytes: int
    mapped_bytes: int

    @classmethod
    def of(cls, pid: int) -> Memory:
        """Read the present amounts of a process."""
        return cls(resident_bytes(pid, "RssAnon"), resident_bytes(pid, "RssFile"))


@contextmanager
def watching_peaks(pid: int) -> Iterator[Memory]:
    """Yield the highest amounts seen so far. Linux itself keeps only the peak of their sum."""
    peaks = Memory.of(pid)
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(_SAMPLE_S):
            present = Memory.of(pid)
            peaks.own_bytes = max(peaks.own_bytes, present.own_bytes)
            peaks.mapped_bytes = max(peaks.mapped_bytes, present.mapped_bytes)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield peaks
    finally:
        ended.set()
        thread.join()
