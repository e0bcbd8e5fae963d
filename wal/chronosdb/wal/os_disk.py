"""The POSIX implementation of `Disk`."""

# Direct disk access is banned outside this module.
# ruff: noqa: TID251

import errno
import fcntl
import mmap
import os
import resource
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, final

from chronosdb.wal.disk import BLOCK_BYTES, full_disk_is_clean, replace_file
from chronosdb.wal.errors import Locked
from chronosdb.wal.quota import inodes_left, quotas_in_use, quotas_left

if TYPE_CHECKING:
    from collections.abc import Sequence

_BUFFERS_MAX = os.sysconf("SC_IOV_MAX")
_FLAGS = os.O_CLOEXEC | os.O_NOFOLLOW
_DIRECT: int = getattr(os, "O_DIRECT", 0)
# Appends to a file wait for a direct read of it, so one read is kept short.
_DIRECT_BYTES = 256 * 1024
_STAT_BLOCK_BYTES = 512
#: Files stay open between uses only within the first quarter of the process's descriptors.
_KEPT_SHARE = 4
_CANNOT_ALLOCATE = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL})
_FULL_FSYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
_CANNOT_SYNC_FULLY = frozenset({errno.ENOTSUP, errno.ENOTTY, errno.EINVAL})
#: FS_IOC_GETVERSION of 64-bit Linux: reads an inode's generation number.
_GET_GENERATION = 0x80087601


@final
class OsFile:
    """A file descriptor that is closed at the latest when this object is collected."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        # The system hands out the lowest free number, so all below this one are in use.
        self.is_scarce = 0 <= resource.getrlimit(resource.RLIMIT_NOFILE)[0] // _KEPT_SHARE <= fd

    def __del__(self) -> None:
        self.close()

    def pread(self, n: int, pos: int) -> bytes:
        data = os.pread(self.fd, n, pos)
        while len(data) < n and (more := os.pread(self.fd, n - len(data), pos + len(data))):
            data += more
        return data

    def pwrite(self, buffers: Sequence[bytes | memoryview], pos: int) -> None:
        written = os.pwritev(self.fd, buffers[:_BUFFERS_MAX], pos)
        if written < sum(map(len, buffers)):
            data = memoryview(b"".join(buffers))
            while written < len(data):
                written += os.pwrite(self.fd, data[written:], pos + written)

    def allocate(self, pos: int, n: int) -> bool:
        if not hasattr(os, "posix_fallocate"):
            return False
        with full_disk_is_clean(f"reserve {n} bytes"):
            try:
                os.posix_fallocate(self.fd, pos, n)
            except OSError as error:
                if error.errno not in _CANNOT_ALLOCATE:
                    raise
        # ZFS reports success, but only makes a sparse file.
        return os.fstat(self.fd).st_blocks * _STAT_BLOCK_BYTES >= pos + n

    def fdatasync(self) -> None:
        if not _sync_fully(self.fd):
            getattr(os, "fdatasync", os.fsync)(self.fd)

    def truncate(self, size: int) -> None:
        os.ftruncate(self.fd, size)

    def size(self) -> int:
        return os.fstat(self.fd).st_size

    def close(self) -> None:
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)


@final
class OsLock:
    """An flock on an open file."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def release(self) -> None:
        """Unlock the file. It is not removed, because that would race with the next holder."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


@final
class OsDisk:
    """The local file system. Files are created with mode 0600, directories with 0700."""

    def open(self, path: str, create: bool, *, writable: bool = True) -> OsFile:
        """Open a file without following a symbolic link in the last path component."""
        access = os.O_RDWR if writable else os.O_RDONLY
        return OsFile(os.open(path, access | _FLAGS | (os.O_CREAT if create else 0), 0o600))

    def exists(self, path: str) -> bool:
        return Path(path).exists()

    def size(self, path: str) -> int:
        return Path(path).stat().st_size

    def file_identity(self, path: str) -> str:
        """Identify a file by its inode number and generation, as the number alone gets reused.

        Without generations, the ctime is used instead; chmod and chown then change the identity.
        """
        with Path(path).open("rb") as file:
            stat = os.fstat(file.fileno())
            generation = 0
            if sys.platform == "linux":
                with suppress(OSError):
                    generation = int.from_bytes(fcntl.ioctl(file, _GET_GENERATION, bytes(8)))
        return f"{stat.st_ino}:{generation or stat.st_ctime_ns}"

    def is_redirected(self, path: str) -> bool:
        return Path(path).is_symlink() or Path(path).is_mount()

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))  # noqa: PTH208 - five times faster

    def mkdir(self, path: str) -> None:
        """Create missing directories outermost first, syncing each before the next."""
        chain = [Path(path), *Path(path).parents]
        missing = [directory for directory in chain if not directory.exists()]
        if not (existing := chain[len(missing)]).is_dir():
            problem = "a file has the name of a directory; move it, or choose another directory"
            raise NotADirectoryError(errno.ENOTDIR, problem, str(existing))
        for directory in reversed(missing):
            with suppress(FileExistsError):
                directory.mkdir(mode=0o700)
            self.fsync_dir(str(directory.parent))
        if not missing:
            # A previous process may have died before syncing the new directory. An unreadable
            # parent means that another user created it.
            with suppress(PermissionError):
                self.fsync_dir(str(Path(path).parent))

    def rename(self, source: str, target: str) -> None:
        Path(source).replace(target)

    def unlink(self, path: str) -> None:
        Path(path).unlink()

    def rmdir(self, path: str) -> None:
        Path(path).rmdir()

    def fsync_dir(self, path: str) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            if not _sync_fully(fd):
                os.fsync(fd)
        finally:
            os.close(fd)

    def free_bytes(self, path: str) -> int:
        """Return the bytes available to an unprivileged process, within its inodes and quota."""
        stats = os.statvfs(path)
        free = min([stats.f_bavail * stats.f_frsize, *inodes_left(stats.f_files, stats.f_favail)])
        if quotas_in_use():
            with suppress(OSError):
                fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                with closing(OsFile(fd)):
                    free = min([free, *quotas_left(fd)])
        return free

    def read_file(self, path: str) -> bytes:
        return Path(path).read_bytes()

    def read_uncached(self, path: str, n: int, pos: int) -> bytes:
        """Read with O_DIRECT, or through the cache on a file system that does not support it."""
        try:
            return _read_direct(path, n, pos)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        with closing(self.open(path, create=False, writable=False)) as file:
            return file.pread(n, pos)

    def write_file_atomic(self, path: str, data: bytes) -> None:
        replace_file(self, path, data)

    def lock(self, path: str) -> OsLock:
        """Take an flock and write the process id to the file, for use in error messages."""
        fd = os.open(path, os.O_RDWR | os.O_CREAT | _FLAGS, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(fd, 0)
            os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        except BlockingIOError as error:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
            os.close(fd)
            raise Locked(f"{path} is in use by process {holder}: stop it first") from error
        except OSError:
            os.close(fd)
            raise
        return OsLock(fd)


def _sync_fully(fd: int) -> bool:
    """Sync with macOS's F_FULLFSYNC, because its fsync leaves the data in the drive's cache.

    Return False if the system or file system lacks that. A failed sync is never repeated (I15).
    """
    if _FULL_FSYNC is None:
        return False
    try:
        fcntl.fcntl(fd, _FULL_FSYNC)
    except OSError as error:
        if error.errno in _CANNOT_SYNC_FULLY:
            return False
        raise
    return True


def _read_direct(path: str, n: int, pos: int) -> bytes:
    """Read with O_DIRECT, which needs an aligned position, length and buffer."""
    stop = pos + n
    aligned_stop = stop + -stop % BLOCK_BYTES
    pieces = []
    fd = os.open(path, os.O_RDONLY | _FLAGS | _DIRECT)
    try:
        for at in range(pos - pos % BLOCK_BYTES, stop, _DIRECT_BYTES):
            with mmap.mmap(-1, min(_DIRECT_BYTES, aligned_stop - at), mmap.MAP_PRIVATE) as buffer:
                count = os.preadv(fd, [buffer], at)
                pieces.append(buffer[max(0, pos - at) : min(count, stop - at)])
                if count < len(buffer):
                    break
    finally:
        os.close(fd)
    return b"".join(pieces)
