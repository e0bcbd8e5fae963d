"""The file system interface that Raft needs. The node's `Disk` class satisfies it.

Any call may raise OSError, which stops the Raft replica until the node restarts.
"""

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

#: Blocking work that makes changes durable. It may run in any thread.
Write: TypeAlias = Callable[[], None]


class File(Protocol):
    """An open file."""

    def pread(self, n: int, pos: int, /) -> bytes:
        """Read `n` bytes at `pos`; return fewer only at the end of the file."""

    def pwrite(self, buffers: Sequence[bytes | memoryview], pos: int, /) -> None:
        """Write all of `buffers`, one after the other, or raise."""

    def fdatasync(self) -> None:
        """Make everything written so far, and the size, survive a power cut."""

    def truncate(self, size: int, /) -> None:
        """Truncate the file. Durable after `fdatasync`."""

    def size(self) -> int:
        """Return the file size in bytes."""

    def close(self) -> None:
        """Close the file without syncing."""


class Storage(Protocol):
    """A file system. Paths are '/'-separated strings."""

    def open(self, path: str, create: bool) -> File:
        """Open for reading and writing; a missing file is an error unless `create`."""

    def exists(self, path: str, /) -> bool:
        """Return whether the file exists."""

    def read_file(self, path: str, /) -> bytes:
        """Read a whole file."""

    def write_file_atomic(self, path: str, data: bytes, /) -> None:
        """Replace a file atomically and durably."""
