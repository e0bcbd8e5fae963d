"""A backup directory: one numbered manifest per backup, and shared immutable data files (blobs).

A blob is made durable before any manifest lists it, and is deleted only once none does. A crash
therefore never leaves a manifest with missing blobs. All methods do blocking I/O.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from typing import Final

from chronosdb.node.backup.errors import BackupError, CorruptBackup, IncompleteBackup
from chronosdb.node.backup.gaps import describe_gaps, gaps_of
from chronosdb.node.backup.manifest import Blob, Manifest, decode_manifest, encode_manifest
from chronosdb.raft import ClusterView, RaftError
from chronosdb.raft.offline import decode_view
from chronosdb.wal import Disk, DiskFull
from chronosdb.wal.layout import join

_MANIFEST: Final = re.compile(r"backup-([0-9]{8})\.json")
_BLOB: Final = re.compile(r"[0-9a-f]{64}(\.tmp)?")
_LOCK: Final = "backup.lock"


class Repository:
    """The backups of one cluster."""

    def __init__(self, disk: Disk, path: str) -> None:
        self.path = path
        self._disk = disk
        self._blobs = join(path, "blobs")
        self._partial = join(path, "partial.json")

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Create the directory if needed, and lock it against other writers.

        Raises:
            BackupError: the directory is used for something else.
            Locked: another backup is being written to it.
        """
        self._disk.mkdir(self.path)
        names = set(self._disk.listdir(self.path)) - {"lost+found"}
        if names and _LOCK not in names and not self.numbers():
            raise BackupError(f"{self.path} is not empty and holds no backup: use a new directory")
        # The lock file also marks the directory as ours before the first backup is complete.
        self._disk.open(join(self.path, _LOCK), create=True).close()
        lock = self._disk.lock(join(self.path, _LOCK))
        try:
            self._disk.fsync_dir(self.path)
            self._disk.mkdir(self._blobs)
            yield
        except DiskFull:
            # Give the space back: a node may share this disk.
            with suppress(FileNotFoundError):
                self._disk.unlink(self._partial)
            self.delete_unused_blobs()
            raise
        finally:
            lock.release()

    def numbers(self) -> list[int]:
        """List the numbers of the complete backups, oldest first."""
        matches = map(_MANIFEST.fullmatch, self._disk.listdir(self.path))
        return [int(match[1]) for match in matches if match]

    def select(self, number: int | None) -> list[int]:
        """Return `[number]`, or the numbers of all complete backups if the argument is None.

        Raises BackupError if the requested backup is missing, or if there are no backups.
        """
        numbers = self.numbers()
        if not numbers:
            raise BackupError(
                f"{self.path} holds no complete backup (no manifest such as"
                f" {self._manifest_path(1)}): make one with `chronos backup create`"
            )
        if number is not None and number not in numbers:
            raise BackupError(f"{self.path} has no backup {number}: see `chronos backup list`")
        return numbers if number is None else [number]

    def manifest(self, number: int | None = None) -> Manifest:
        """Read a backup's manifest, by default the newest; raise BackupError if that fails."""
        return self._read_manifest(self._manifest_path(self.select(number)[-1]))

    def base(self) -> Manifest | None:
        """Return the manifest on which the next incremental backup builds, if there is one.

        This is the newest readable manifest, even if its backup was interrupted.
        """
        for path in (self._partial, *map(self._manifest_path, reversed(self.numbers()))):
            with suppress(CorruptBackup):
                return self._read_manifest(path)
        return None

    def save_partial(self, manifest: Manifest) -> None:
        """Record the progress of a backup, so that the next run can resume it."""
        self._disk.write_file_atomic(self._partial, encode_manifest(manifest))

    def commit(self, manifest: Manifest) -> None:
        """Complete a backup whose blobs are written."""
        self.save_partial(manifest)
        self._disk.rename(self._partial, self._manifest_path(manifest.number))
        self._disk.fsync_dir(self.path)

    def prune(self, keep: int) -> list[int]:
        """Delete the backups before the newest `keep` whole ones, and return their numbers."""
        expired = self.numbers()
        kept = 0
        while expired and kept < keep:
            kept += self.incompleteness(expired.pop()) is None
        for number in expired:
            self._disk.unlink(self._manifest_path(number))
        self.delete_unused_blobs()
        return expired

    def incompleteness(self, number: int) -> IncompleteBackup | None:
        """Return what a backup lacks. Return None if it lacks nothing, or cannot be read."""
        with suppress(BackupError, RaftError):
            manifest = self.manifest(number)
            if found := gaps_of(manifest, self.metadata(manifest)):
                return IncompleteBackup(self._manifest_path(number), describe_gaps(found))
        return None

    def delete_unused_blobs(self) -> None:
        """Delete data files that no backup uses. Do nothing if any manifest is unreadable."""
        self._disk.fsync_dir(self.path)
        paths = filter(
            self._disk.exists, [self._partial, *map(self._manifest_path, self.numbers())]
        )
        try:
            used = {blob.sha256 for path in paths for blob in self._read_manifest(path).blobs()}
        except BackupError:
            return
        for name in self._disk.listdir(self._blobs):
            if name not in used and _BLOB.fullmatch(name):
                self._disk.unlink(join(self._blobs, name))

    def write(self, data: bytes) -> Blob:
        """Store a blob durably, replacing a damaged file of the same name."""
        blob = Blob(sha256(data).hexdigest(), len(data))
        self._disk.write_file_atomic(self._blob_path(blob), data)
        return blob

    def check_size(self, blob: Blob) -> None:
        """Raise CorruptBackup if a blob is missing or has the wrong size."""
        path = self._blob_path(blob)
        with _reading(path):
            size = self._disk.size(path)
        if size != blob.size:
            raise CorruptBackup(path, f"the file has {size} bytes instead of {blob.size}")

    def read(self, blob: Blob) -> bytes:
        """Return the verified content of a blob; raises CorruptBackup."""
        self.check_size(blob)
        path = self._blob_path(blob)
        with _reading(path):
            data = self._disk.read_file(path)
        if sha256(data).hexdigest() != blob.sha256:
            raise CorruptBackup(path, "the file's checksum does not match the manifest")
        return data

    def metadata(self, manifest: Manifest) -> ClusterView:
        """Read the metadata of a backup; raises CorruptBackup."""
        return decode_view(self.read(manifest.metadata), self._blob_path(manifest.metadata))

    def _read_manifest(self, path: str) -> Manifest:
        with _reading(path):
            return decode_manifest(self._disk.read_file(path), path)

    def _manifest_path(self, number: int) -> str:
        return join(self.path, f"backup-{number:08d}.json")

    def _blob_path(self, blob: Blob) -> str:
        return join(self._blobs, blob.sha256)


@contextmanager
def _reading(path: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise CorruptBackup(path, "the file is missing") from None
    except PermissionError:
        raise
    except OSError as error:
        raise CorruptBackup(path, f"the file cannot be read ({error.strerror})") from None
