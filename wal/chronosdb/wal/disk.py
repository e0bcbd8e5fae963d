"""The file system interface. All file access except LevelDB's goes through a `Disk`.

`OsDisk` is the real implementation; tests use one that injects faults. Any method may raise
OSError. The log stops writing after a failed write.
"""

import errno
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Protocol

from chronosdb.wal import layout
from chronosdb.wal.errors import DiskFull

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

#: The unit in which a file system reads and writes: one bad sector makes a whole block unreadable.
BLOCK_BYTES = 4096

#: Bulk data is synced in pieces of this size, so that a commit's fsync never waits behind much of it.
FLUSH_BYTES = 2 * 1024 * 1024
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})


class File(Protocol):
    """One open file."""

    #: Whether file descriptors were running low at the open. Such a file is closed after each use.
    is_scarce: bool
    #: The operating system's descriptor of the open file; -1 if it has none.
    fd: int

    def pread(self, n: int, pos: int) -> bytes:
        """Read `n` bytes at `pos`; return fewer only at the end of the file."""

    def pwrite(self, buffers: Sequence[bytes | memoryview], pos: int) -> None:
        """Write all buffers contiguously at byte offset `pos`, or raise OSError."""

    def allocate(self, pos: int, n: int) -> bool:
        """Preallocate space, extending the file with zeros to `pos + n`.

        Return False if the file system cannot reserve space.

        Raises:
            DiskFull: the file's content is unchanged.
        """

    def fdatasync(self) -> None:
        """Make the file's content and size durable. Never retry after an error."""

    def truncate(self, size: int) -> None:
        """Truncate or zero-extend the file to `size` bytes."""

    def size(self) -> int:
        """Return the file size in bytes."""

    def close(self) -> None:
        """Close the file. Dropping the last reference also closes it."""


class Lock(Protocol):
    """A held file lock, released at the latest when the process exits."""

    def release(self) -> None:
        """Release the lock."""


class Disk(Protocol):
    """A file system."""

    def open(self, path: str, create: bool, *, writable: bool = True) -> File:
        """Open a file. With `create`, a missing file is created with mode 0600."""

    def exists(self, path: str) -> bool:
        """Return whether a file or directory exists at `path`."""

    def size(self, path: str) -> int:
        """Return a file's size in bytes."""

    def file_identity(self, path: str) -> str:
        """Return a token that is stable for an unmodified file and differs for a copy of it."""

    def is_redirected(self, path: str) -> bool:
        """Tell whether `path` is a symbolic link or a mount point."""

    def listdir(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""

    def mkdir(self, path: str) -> None:
        """Durably create a directory and its missing parents, with mode 0700."""

    def rename(self, source: str, target: str) -> None:
        """Move a file over `target`, or a directory to a free name. Durable after `fsync_dir`."""

    def unlink(self, path: str) -> None:
        """Remove a file. Durable after `fsync_dir`."""

    def rmdir(self, path: str) -> None:
        """Remove an empty directory. Durable after `fsync_dir` of its parent."""

    def fsync_dir(self, path: str) -> None:
        """Make a directory's entries durable."""

    def free_bytes(self, path: str) -> int:
        """Return the bytes available to this process on the file system of `path`."""

    def read_file(self, path: str) -> bytes:
        """Read a whole file."""

    def read_uncached(self, path: str, n: int, pos: int) -> bytes:
        """Read a byte range of a file directly from the device, bypassing the page cache."""

    def write_file_atomic(self, path: str, data: bytes) -> None:
        """Replace a file durably and atomically.

        Raises:
            DiskFull: the old content is unchanged.
        """

    def lock(self, path: str) -> Lock:
        """Lock a file against other processes.

        Raises:
            Locked: another process holds it.
        """


@contextmanager
def full_disk_is_clean(action: str) -> Iterator[None]:
    """Convert out-of-space errors to DiskFull, for steps whose failure has no side effects."""
    try:
        yield
    except OSError as error:
        if error.errno not in _FULL:
            raise
        raise DiskFull(f"no space left to {action}: free disk space and retry") from error


def replace_file(disk: Disk, path: str, data: bytes) -> None:
    """Replace a file atomically: write a temporary file, rename it, and sync the directory.

    A failure before the rename changes nothing. If the directory fsync fails, either content may
    survive, so that error is never converted to DiskFull.
    """
    temporary = path + layout.TEMPORARY_SUFFIX
    with full_disk_is_clean(f"write {path}"):
        try:
            _write_whole(disk, temporary, data)
            disk.rename(temporary, path)
        except OSError:
            with suppress(OSError):
                disk.unlink(temporary)
            raise
    disk.fsync_dir(layout.parent(path))


def _write_whole(disk: Disk, path: str, data: bytes) -> None:
    file = disk.open(path, create=True)
    try:
        file.truncate(0)
        for at in range(0, len(data) or 1, FLUSH_BYTES):
            file.pwrite([data[at : at + FLUSH_BYTES]], at)
            file.fdatasync()
    finally:
        file.close()
