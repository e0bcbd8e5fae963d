"""An in-memory Disk that models a page cache, power cuts, limited capacity and I/O errors.

File data is durable after fdatasync, and names after their directory's fsync. `crash` drops
unsynced changes, or keeps a random part as a real machine might. As on Linux, a failed fdatasync
marks the dirty data clean: the next one succeeds, but the data exists only in the cache.
"""

import errno
import os
from typing import TYPE_CHECKING, final

from chronosdb.wal import layout
from chronosdb.wal.disk import BLOCK_BYTES, full_disk_is_clean, replace_file
from chronosdb.wal.errors import Locked

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from chronosdb.testing.random_source import Random


# The device's write unit. The sectors of a larger write may persist in any order.
SECTOR_BYTES = 512


@final
class PowerCut(OSError):
    """The machine lost power during this call. Call `MemoryDisk.crash`, then reopen files."""


def apply_write(data: bytearray, pos: int, piece: bytes) -> None:
    """Write into the buffer that holds a file's content, zero-filling any hole before `pos`."""
    if len(data) < pos:
        data.extend(bytes(pos - len(data)))
    data[pos : pos + len(piece)] = piece


def apply_size(data: bytearray, size: int) -> None:
    """Truncate the buffer that holds a file's content, or extend it with zeros."""
    del data[size:]
    data.extend(bytes(size - len(data)))


@final
class Inode:
    """A file's cached content, durable content and unsynced changes."""

    def __init__(self, number: int = 0) -> None:
        self.number = number
        self.cached = bytearray()
        self.durable = bytearray()
        # Invariant: durable with all of these applied equals cached, unless an fdatasync failed.
        self.pending: list[tuple[int, bytes | None]] = []
        # Numbers of the blocks that cannot be read until they are written whole.
        self.bad_blocks: set[int] = set()
        # Positions of the bytes that read wrong until they are written.
        self.flipped: set[int] = set()

    def read(self, image: bytearray, n: int, pos: int) -> bytes:
        stop = min(pos + n, len(image))
        for block in self.bad_blocks:
            if max(pos, block * BLOCK_BYTES) < min(stop, (block + 1) * BLOCK_BYTES):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
        data = image[pos:stop]
        for at in self.flipped:
            if pos <= at < stop:
                data[at - pos] ^= 1
        return bytes(data)

    def remap(self, n: int, pos: int) -> None:
        """Simulate how a disk replaces bad blocks when they are overwritten.

        A bad block that the write covers completely becomes readable. A write to only part of a bad
        block raises EIO.
        """
        for edge in (pos, pos + n):
            if edge % BLOCK_BYTES and edge // BLOCK_BYTES in self.bad_blocks:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
        self.bad_blocks.difference_update(range(pos // BLOCK_BYTES, (pos + n) // BLOCK_BYTES))

    def write(self, pos: int, piece: bytes) -> None:
        apply_write(self.cached, pos, piece)
        self.flipped = {at for at in self.flipped if not pos <= at < pos + len(piece)}
        self.pending.append((pos, piece))

    def resize(self, size: int) -> None:
        apply_size(self.cached, size)
        self.bad_blocks = {block for block in self.bad_blocks if block * BLOCK_BYTES < size}
        self.flipped = {at for at in self.flipped if at < size}
        self.pending.append((size, None))

    def sync(self) -> None:
        for pos, piece in self.pending:
            _apply(self.durable, pos, piece)
        self.pending.clear()

    def crash(self, rng: Random | None) -> None:
        """Simulate a power cut for this file: keep only its synced content.

        With `rng`, a random part of the unsynced changes also survives. Size changes survive in
        order, up to a random point. Each written sector may be kept, lost or torn.
        """
        if rng is not None:
            kept_sizes = rng.randint(0, len(self.pending))
            share = rng.choice((0.0, 0.5, 0.9, 1.0))
            for i, (pos, piece) in enumerate(self.pending):
                if piece is not None:
                    self._keep_sectors(rng, share, pos, piece)
                elif i < kept_sizes:
                    apply_size(self.durable, pos)
        self.pending.clear()
        self.cached = bytearray(self.durable)

    def _keep_sectors(self, rng: Random, share: float, pos: int, piece: bytes) -> None:
        at = 0
        while at < len(piece):
            end = min(at + SECTOR_BYTES - (pos + at) % SECTOR_BYTES, len(piece))
            if rng.random() < share:
                torn = rng.random() < 0.1
                kept = rng.randint(at, end) if torn else end
                apply_write(self.durable, pos + at, piece[at:kept])
            at = end


def _apply(data: bytearray, pos: int, piece: bytes | None) -> None:
    if piece is None:
        apply_size(data, pos)
    else:
        apply_write(data, pos, piece)


@final
class MemoryFile:
    """An open file handle, which a crash invalidates."""

    is_scarce = False
    fd = -1

    def __init__(self, disk: MemoryDisk, inode: Inode, *, writable: bool) -> None:
        self._disk = disk
        self._inode = inode
        self._writable = writable
        self._incarnation = disk.incarnation
        self._open = True

    def pread(self, n: int, pos: int) -> bytes:
        self._enter("pread", pos, n)
        return self._inode.read(self._inode.cached, n, pos)

    def pwrite(self, buffers: Sequence[bytes | memoryview], pos: int) -> None:
        data = b"".join(buffers)
        try:
            self._enter("pwrite", pos, data)
            self._disk.take_space(pos + len(data) - len(self._inode.cached))
        except OSError:
            # A write that fails may have written some of it.
            if self._usable:
                self._inode.write(pos, data[: len(data) // 2])
            raise
        self._inode.remap(len(data), pos)
        self._inode.write(pos, data)

    def allocate(self, pos: int, n: int) -> bool:
        with full_disk_is_clean(f"reserve {n} bytes"):
            self._enter("allocate", pos, n)
            self._disk.take_space(pos + n - len(self._inode.cached))
        if pos + n > len(self._inode.cached):
            self._inode.resize(pos + n)
        return True

    def fdatasync(self) -> None:
        try:
            self._enter("fdatasync")
        except OSError as error:
            if self._usable and not isinstance(error, PowerCut):
                self._inode.pending.clear()
            raise
        self._inode.sync()

    def truncate(self, size: int) -> None:
        self._enter("truncate", size)
        self._inode.remap(0, size)  # the rest of the last block is zeroed
        self._inode.resize(size)

    def size(self) -> int:
        self._enter("size")
        return len(self._inode.cached)

    def close(self) -> None:
        self._open = False

    @property
    def _usable(self) -> bool:
        return self._open and self._incarnation == self._disk.incarnation

    def _enter(self, call: str, *details: object) -> None:
        assert self._open, f"{call} on a closed file"
        assert self._writable or call in {"pread", "size"}, f"{call} on a read-only file"
        if self._incarnation != self._disk.incarnation:
            raise PowerCut(errno.EIO, "cannot use the file: this handle is from before the crash")
        self._disk.enter(call, *details)


@final
class MemoryLock:
    def __init__(self, held: set[str], path: str) -> None:
        self._held = held
        self._path = path

    def release(self) -> None:
        self._held.discard(self._path)


@final
class MemoryDisk:
    """An in-memory file system that holds up to `capacity` bytes of file content."""

    def __init__(self, capacity: int = 1 << 40) -> None:
        self.capacity = capacity
        self.incarnation = 0
        self.calls: list[str] = []
        """The names of all fallible disk calls since the last crash."""
        self.overheard: Callable[[str, tuple[object, ...]], None] = lambda _call, _details: None
        """A hook that receives each fallible call's name and arguments before the call runs."""
        self._fail_in: int | None = None
        self._error: OSError = OSError(errno.EIO, "injected")
        self._directories = {"/", "."}
        self._names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        # Unsynced directory changes, in order. Each entry is atomic and within one directory.
        self._pending_names: list[dict[str, Inode | None]] = []
        self._locked: set[str] = set()
        self._created = 0

    def open(self, path: str, create: bool, *, writable: bool = True) -> MemoryFile:
        self.enter("open", path)
        if path not in self._names:
            if not create:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            self._need_directory(layout.parent(path))
            self._created += 1
            self._set_names({path: Inode(self._created)})
        return MemoryFile(self, self._names[path], writable=writable)

    def exists(self, path: str) -> bool:
        return path in self._names or path in self._directories

    def size(self, path: str) -> int:
        return len(self._inode(path).cached)

    def file_identity(self, path: str) -> str:
        return str(self._inode(path).number)

    def is_redirected(self, path: str) -> bool:  # noqa: ARG002 - this disk has no links or mounts
        return False

    def listdir(self, path: str) -> list[str]:
        self._need_directory(path)
        names = [*self._names, *(self._directories - {"/", "."})]
        return sorted(name.rpartition("/")[2] for name in names if layout.parent(name) == path)

    def mkdir(self, path: str) -> None:
        self.enter("mkdir", path)
        while path not in self._directories:
            self._directories.add(path)
            path = layout.parent(path)

    def rename(self, source: str, target: str) -> None:
        self.enter("rename", source, target)
        assert layout.parent(source) == layout.parent(target)
        if source in self._directories:
            self._rename_directory(source, target)
        else:
            self._set_names({target: self._inode(source), source: None})

    def unlink(self, path: str) -> None:
        self.enter("unlink", path)
        self._inode(path)
        self._set_names({path: None})

    def rmdir(self, path: str) -> None:
        self.enter("rmdir", path)
        if self.listdir(path):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        # Durable at once, like mkdir.
        self._directories.remove(path)
        gone = [names for names in self._pending_names if layout.parent(next(iter(names))) == path]
        assert not gone, "removed before its names were durable"

    def _rename_directory(self, source: str, target: str) -> None:
        """Rename a directory. The change is durable at once, like mkdir."""
        assert not self.exists(target), "directories are not replaced"
        self._directories ^= {source, target}
        _move_names(self._names, source, target)
        _move_names(self._durable_names, source, target)
        for changes in self._pending_names:
            _move_names(changes, source, target)

    def fsync_dir(self, path: str) -> None:
        self.enter("fsync_dir", path)
        self._need_directory(path)
        rest = []
        for changes in self._pending_names:
            if layout.parent(next(iter(changes))) == path:
                _apply_names(self._durable_names, changes)
            else:
                rest.append(changes)
        self._pending_names = rest

    def free_bytes(self, path: str) -> int:
        self._need_directory(path)
        return max(0, self.capacity - self.used_bytes)

    def read_file(self, path: str) -> bytes:
        self.enter("read_file", path)
        inode = self._inode(path)
        return inode.read(inode.cached, len(inode.cached), 0)

    def read_uncached(self, path: str, n: int, pos: int) -> bytes:
        self.enter("read_uncached", path, pos, n)
        inode = self._inode(path)
        return inode.read(inode.cached if inode.pending else inode.durable, n, pos)

    def write_file_atomic(self, path: str, data: bytes) -> None:
        replace_file(self, path, data)

    def lock(self, path: str) -> MemoryLock:
        if path in self._locked:
            raise Locked(f"{path} is in use by process unknown: stop it first")
        self._locked.add(path)
        return MemoryLock(self._locked, path)

    # Fault injection and inspection, for tests only.

    @property
    def used_bytes(self) -> int:
        return sum(len(inode.cached) for inode in self._names.values())

    def crash(self, rng: Random | None = None) -> None:
        """Simulate a power cut. Synced data survives, and with `rng` a random part of the rest."""
        kept = rng.randint(0, len(self._pending_names)) if rng else 0
        for changes in self._pending_names[:kept]:
            _apply_names(self._durable_names, changes)
        self._pending_names.clear()
        self._names = dict(self._durable_names)
        for inode in self._names.values():
            inode.crash(rng)
        self.abandon()

    def abandon(self) -> None:
        """Simulate a process exit: drop its handles and locks, but keep the page cache."""
        self.incarnation += 1
        self.calls.clear()
        self._fail_in = None
        self._locked.clear()

    def fail_at(self, n: int, code: int = errno.EIO) -> None:
        """Make the n-th disk call from now (counting from 1) raise OSError with errno `code`."""
        self._arm(n, OSError(code, os.strerror(code)))

    def cut_power_at(self, n: int) -> None:
        """Schedule a power cut for the n-th disk call from now.

        That call and all later ones raise PowerCut, until the test calls `crash`.
        """
        self._arm(n, PowerCut(errno.EIO, "simulated power cut"))

    @property
    def armed(self) -> bool:
        """Whether an injected error is still to come."""
        return self._fail_in is not None and self._fail_in > 0

    def is_durable(self, path: str) -> bool:
        """Tell whether all writes to a file have been synced."""
        return not self._inode(path).pending

    def damage(self, path: str, pos: int, data: bytes) -> None:
        """Corrupt a file by silently and durably overwriting bytes."""
        inode = self._inode(path)
        assert not inode.pending
        for image in (inode.cached, inode.durable):
            assert pos + len(data) <= len(image)
            image[pos : pos + len(data)] = data

    def break_sector(self, path: str, pos: int) -> None:
        """Make the block that holds ``pos`` unreadable until it is written whole."""
        self._inode(path).bad_blocks.add(pos // BLOCK_BYTES)

    def flip_bit(self, path: str, pos: int) -> None:
        """Make reads return a flipped bit at byte offset `pos`, until that byte is rewritten.

        A disk made with `copy` does not inherit the fault.
        """
        self._inode(path).flipped.add(pos)

    def has_media_errors(self, path: str) -> bool:
        """Tell whether a file still has a fault from `break_sector` or `flip_bit`."""
        inode = self._inode(path)
        return bool(inode.bad_blocks or inode.flipped)

    def resize(self, path: str, size: int) -> None:
        """Corrupt a file by silently and durably changing its size."""
        inode = self._inode(path)
        inode.resize(size)
        inode.sync()

    def copy(self) -> MemoryDisk:
        """Return a new disk with the same durable content."""
        return self.survivor((), lambda inode: inode.durable)

    def survivor(
        self, kept_names: Iterable[int], content: Callable[[Inode], bytes | bytearray]
    ) -> MemoryDisk:
        """Return a new disk that holds only what survives a simulated power cut.

        The caller chooses what survives. `kept_names` selects unsynced directory changes by index.
        The function `content` returns the surviving bytes of each file.
        """
        names = dict(self._durable_names)
        for i in kept_names:
            _apply_names(names, self._pending_names[i])
        other = MemoryDisk(self.capacity)
        other._created = self._created
        other._directories = set(self._directories)
        for name, inode in names.items():
            clone = Inode(inode.number)
            clone.durable[:] = clone.cached[:] = content(inode)
            other._names[name] = other._durable_names[name] = clone
        return other

    def files(self) -> list[str]:
        """Return the paths of all files, sorted."""
        return sorted(self._names)

    @property
    def pending_names(self) -> int:
        """The number of file creations, renames and deletions that are not yet synced."""
        return len(self._pending_names)

    def unsynced(self) -> list[Inode]:
        """Return the files with unsynced changes, including unlinked ones."""
        changed = (inode for names in self._pending_names for inode in names.values() if inode)
        known = (*self._durable_names.values(), *self._names.values(), *changed)
        return [inode for inode in dict.fromkeys(known) if inode.pending]

    # Shared with MemoryFile.

    def enter(self, call: str, *details: object) -> None:
        """Record the start of a disk call. Raise an error if the test set this call up to fail."""
        self.overheard(call, details)
        self.calls.append(call)
        if self._fail_in is None:
            return
        self._fail_in -= 1
        if self._fail_in == 0 or (self._fail_in < 0 and isinstance(self._error, PowerCut)):
            raise self._error

    def take_space(self, nbytes: int) -> None:
        """Raise ENOSPC if another `nbytes` would exceed the disk's capacity."""
        if nbytes > 0 and self.used_bytes + nbytes > self.capacity:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _arm(self, n: int, error: OSError) -> None:
        assert n >= 1
        self._fail_in = n
        self._error = error

    def _inode(self, path: str) -> Inode:
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return self._names[path]

    def _need_directory(self, path: str) -> None:
        if path in self._names:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        if path not in self._directories:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)

    def _set_names(self, changes: dict[str, Inode | None]) -> None:
        _apply_names(self._names, changes)
        self._pending_names.append(changes)


def _move_names[T](names: dict[str, T], source: str, target: str) -> None:
    for path in [path for path in names if layout.parent(path) == source]:
        names[target + path.removeprefix(source)] = names.pop(path)


def _apply_names(names: dict[str, Inode], changes: dict[str, Inode | None]) -> None:
    for path, inode in changes.items():
        if inode is None:
            names.pop(path, None)
        else:
            names[path] = inode
