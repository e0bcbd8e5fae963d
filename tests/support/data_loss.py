"""Ways for a stopped in-memory machine to lose data that it had synced."""

from collections.abc import Callable
from typing import Final

from chronosdb.node.integrity.standalone import StandaloneGuard
from chronosdb.raft.disk import record
from chronosdb.testing.machine import DATA_DIR, Machine
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import DataDir, layout
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES

COMMIT_JOURNAL: Final = DataDir(DATA_DIR).journal


def accept_loss(machine: Machine) -> list[str]:
    """Do what `chronos log replay --accept-loss` does, and return the losses that it names."""
    losses: list[str] = []
    guard = StandaloneGuard(machine.disk, DataDir(DATA_DIR))
    guard.replay_journal(lambda _logs, why: losses.append(why))
    return [*losses, *guard.accept_loss(machine.views.store)]


def segment_files(disk: MemoryDisk, directory: str) -> list[str]:
    """Return the paths of the segments below a directory, sorted."""
    return [p for p in disk.files() if p.startswith(f"{directory}/") and p.endswith(".log")]


def truncate_logs(disk: MemoryDisk, share: float, directory: str = DATA_DIR) -> None:
    """Keep only this share of the records in each log's newest segment, and the commit journal's."""
    newest = {layout.parent(path): path for path in segment_files(disk, directory)}
    for path in newest.values():
        _truncate(disk, path, SEGMENT_HEADER_BYTES, share)


def corrupt_commit_journal(
    disk: MemoryDisk, share: float, damage: Callable[[str, int], None]
) -> None:
    """Call `damage`, such as `disk.flip_bit`, for a byte this far into the commit journal."""
    used = {p: len(disk.read_file(p).rstrip(b"\0")) for p in segment_files(disk, COMMIT_JOURNAL)}
    position = int(share * sum(used.values()))
    for path, size in used.items():
        if 0 <= position < size:
            damage(path, position)
        position -= size


def truncate_journal(disk: MemoryDisk, share: float) -> None:
    """Keep only this share of what was appended to the metadata journal."""
    path = f"{DATA_DIR}/raft/journal"
    _truncate(disk, path, record._sealed_length(disk.read_file(path), path), share)


def _truncate(disk: MemoryDisk, path: str, header: int, share: float) -> None:
    written = max(0, len(disk.read_file(path).rstrip(b"\0")) - header)
    disk.resize(path, header + int(share * written))


class Snapshot:
    """A snapshot of the volume: restoring it leaves no trace on the machine."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._disk = machine.disk.copy()
        self._views = list(machine.views.store.scan())

    def restore(self) -> None:
        self._machine.disk = self._disk
        self._restore_views()

    def _restore_views(self) -> None:
        self._machine.views.discard()
        self._machine.views.store.write(self._views)


class FileCopy(Snapshot):
    """A copy of a directory, restored as new files, as `cp` or `tar` would."""

    def __init__(self, machine: Machine, directory: str = DATA_DIR) -> None:
        super().__init__(machine)
        self._directory = directory

    def restore(self) -> None:
        disk = self._machine.disk
        capacity, disk.capacity = disk.capacity, 1 << 40
        remove(disk, self._directory)
        for path in self._disk.files():
            if path.startswith(f"{self._directory}/"):
                disk.mkdir(layout.parent(path))
                disk.write_file_atomic(path, self._disk.read_file(path))
        disk.capacity = capacity
        if self._directory == DATA_DIR:
            self._restore_views()


def remove(disk: MemoryDisk, path: str) -> None:
    """Delete a file or a directory tree, if it exists."""
    if path in disk.files():
        disk.unlink(path)
    elif disk.exists(path):
        for name in disk.listdir(path):
            remove(disk, layout.join(path, name))
        disk.fsync_dir(path)
        disk.rmdir(path)
