"""Times a node's writes, including those that have not returned.

A histogram of finished fsyncs shows nothing while a disk hangs, so each call is noted as it begins.
"""

import operator
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from math import inf
from typing import Final, final

from chronosdb.wal import Disk
from chronosdb.wal.disk import File

#: A disk is stalled while a write has not returned for this long.
STALL_S: Final = 5.0
#: If no fsync has ended for this long, the last ones say nothing about the disk's present speed.
_FRESH_S: Final = 1.0
_SAMPLES: Final = 3
#: The key of the asynchronous fsync in `DiskWatch._began_s`.
_ASYNC: Final = -1


@final
class DiskWatch:
    """The writes under way on a node's disk, and its last few fsyncs. Safe in any thread."""

    def __init__(self, read_on_loop: Callable[[Callable[[], None]], None] = operator.call) -> None:
        self._read_on_loop = read_on_loop
        #: The monotonic clock. The node sets it once its event loop runs.
        self.now_s: Callable[[], float] = lambda: 0.0
        self._numbers = count()
        #: The start time of each call that has not returned, by a serial number.
        self._began_s: dict[int, float] = {}
        #: When each of the last fsyncs began and ended.
        self._syncs = deque([(-inf, -inf)], _SAMPLES)

    def write[*Ts, T](self, call: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call a function that changes the disk, and count it as unfinished until it returns."""
        self._began_s[number := next(self._numbers)] = self.now_s()
        try:
            return call(*args)
        finally:
            del self._began_s[number]

    def read(self, call: Callable[[], None]) -> None:
        """Make a read for the event loop in a thread, and time it like a write; see `loop_reads`.

        `call` must store its own result, because it may finish after its caller has given up.

        Raises:
            ReadNeeded: the read did not finish at once.
        """
        self._read_on_loop(partial(self.write, call))

    def sync[*Ts](self, call: Callable[[*Ts], None], *args: *Ts) -> None:
        """Like `write`, for an fsync. Its duration is kept as a sample of the device's speed."""
        self._began_s[number := next(self._numbers)] = began_s = self.now_s()
        try:
            call(*args)
            self._syncs.append((began_s, self.now_s()))
        finally:
            del self._began_s[number]

    def begin_sync(self, began_s: float) -> None:
        """Record the start of an asynchronous fsync. Only one runs at a time."""
        self._began_s[_ASYNC] = began_s

    def end_sync(self, ended_s: float) -> None:
        """Note that the asynchronous fsync has ended."""
        self._syncs.append((self._began_s.pop(_ASYNC), ended_s))

    def waiting_s(self) -> float:
        """Return the age of the oldest write that has not returned, or 0."""
        began_s = self._began_s.copy()
        return self.now_s() - min(began_s.values()) if began_s else 0.0

    def is_stalled(self) -> bool:
        """Return whether a write has not returned for `STALL_S`."""
        return self.waiting_s() >= STALL_S

    def delay_s(self) -> float | None:
        """Estimate how long a commit waits for the disk now. Return None if the disk is idle.

        The estimate is the longest of three times: the age of the oldest unfinished write, the
        duration of the last fsync, and the median duration of the last few.
        """
        waiting_s = self.waiting_s()
        now_s = self.now_s()
        syncs = self._syncs.copy()
        last_began_s, last_ended_s = syncs[-1]
        if now_s - last_ended_s > _FRESH_S:
            return waiting_s or None
        # Ignore an unfinished write if an fsync that began after it has already ended. A large
        # write may take long on a disk that serves other calls promptly.
        if waiting_s < STALL_S and last_began_s > now_s - waiting_s:
            waiting_s = 0.0
        took_s = sorted(ended - began for began, ended in syncs if began > -inf)
        return max(waiting_s, last_ended_s - last_began_s, took_s[(len(took_s) - 1) // 2])


@final
class WatchedDisk:
    """A `Disk` whose changes pass through a `DiskWatch`."""

    def __init__(self, disk: Disk, watch: DiskWatch) -> None:
        self._disk = disk
        self._watch = watch
        self.exists = disk.exists
        self.size = disk.size
        self.listdir = disk.listdir
        self.read_file = disk.read_file
        self.read_uncached = disk.read_uncached
        self.is_redirected = disk.is_redirected
        self.file_identity = disk.file_identity
        self.lock = disk.lock

    def free_bytes(self, path: str) -> int:
        return self._disk.free_bytes(path)

    def open(self, path: str, create: bool, *, writable: bool = True) -> File:
        call = partial(self._disk.open, path, create, writable=writable)
        return _WatchedFile(self._watch.write(call) if create else call(), self._watch)

    def mkdir(self, path: str) -> None:
        self._watch.write(self._disk.mkdir, path)

    def rename(self, source: str, target: str) -> None:
        self._watch.write(self._disk.rename, source, target)

    def unlink(self, path: str) -> None:
        self._watch.write(self._disk.unlink, path)

    def rmdir(self, path: str) -> None:
        self._watch.write(self._disk.rmdir, path)

    def fsync_dir(self, path: str) -> None:
        self._watch.sync(self._disk.fsync_dir, path)

    def write_file_atomic(self, path: str, data: bytes) -> None:
        self._watch.write(self._disk.write_file_atomic, path, data)


@final
class _WatchedFile:
    def __init__(self, file: File, watch: DiskWatch) -> None:
        self._file = file
        self._watch = watch
        self.is_scarce = file.is_scarce
        self.fd = file.fd
        self.size = file.size
        self.close = file.close

    def pread(self, n: int, pos: int) -> bytes:
        return self._file.pread(n, pos)

    def pwrite(self, buffers: Sequence[bytes | memoryview], pos: int) -> None:
        self._watch.write(self._file.pwrite, buffers, pos)

    def allocate(self, pos: int, n: int) -> bool:
        return self._watch.write(self._file.allocate, pos, n)

    def fdatasync(self) -> None:
        self._watch.sync(self._file.fdatasync)

    def truncate(self, size: int) -> None:
        self._watch.write(self._file.truncate, size)
