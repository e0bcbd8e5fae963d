"""The manifest of one backup: which files hold the metadata and each partition's log."""

from collections.abc import Iterator
from hashlib import sha256
from typing import Annotated, Final

import msgspec

from chronosdb.node.backup.errors import BackupError, CorruptBackup
from chronosdb.wal import Point
from chronosdb.wire.messages import Count, LogName, LogPoint

_FORMAT: Final = 1
ORIGIN: Final = LogPoint(0, 0, 0, 0, 0)


class Blob(msgspec.Struct, frozen=True):
    """An immutable file, named by its checksum."""

    sha256: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    size: Count


class Chunk(Blob, frozen=True):
    """A backup file that holds whole, consecutive log records."""

    end: LogPoint

    @property
    def start_lsn(self) -> int:
        """The lsn of the first record."""
        return self.end.lsn - self.size


class LogBackup(msgspec.Struct, frozen=True):
    """The backup files of one partition's log.

    The backed-up range begins at `start`. The first file may also contain older records.
    """

    log: LogName
    start: LogPoint
    chunks: tuple[Chunk, ...]

    @property
    def end(self) -> LogPoint:
        """The location in the log just after the last backed-up record."""
        return self.chunks[-1].end if self.chunks else self.start


class Manifest(msgspec.Struct, frozen=True):
    """The description of one complete backup: its metadata file and the files of each log."""

    number: int
    cluster_id: str
    #: Everything committed before this time is in the backup.
    created_ms: int
    metadata: Blob
    #: Partitions that were never used are left out.
    logs: tuple[LogBackup, ...]

    def blobs(self) -> Iterator[Blob]:
        """Yield every file that the backup needs."""
        yield self.metadata
        for log in self.logs:
            yield from log.chunks

    @property
    def size(self) -> int:
        """The total size in bytes of all files that the backup needs."""
        return sum(blob.size for blob in self.blobs())


class _Envelope(msgspec.Struct, frozen=True):
    format: int
    sha256: str
    manifest: msgspec.Raw


_ENVELOPE: Final = msgspec.json.Decoder(_Envelope)
_MANIFEST: Final = msgspec.json.Decoder(Manifest)


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode a manifest with its format version and checksum."""
    body = msgspec.json.encode(manifest)
    return msgspec.json.encode(_Envelope(_FORMAT, sha256(body).hexdigest(), msgspec.Raw(body)))


def decode_manifest(data: bytes, path: str) -> Manifest:
    """Decode the content of the manifest file at `path`.

    Raises:
        CorruptBackup: the file is damaged.
        BackupError: the file has an unsupported format version.
    """
    try:
        envelope = _ENVELOPE.decode(data)
        if envelope.format != _FORMAT:
            raise BackupError(
                f"{path} has backup format {envelope.format}, but this version reads {_FORMAT}:"
                " use the version of ChronosDB that wrote it"
            )
        if sha256(bytes(envelope.manifest)).hexdigest() != envelope.sha256:
            raise CorruptBackup(path, "the manifest's checksum does not match its content")
        return _MANIFEST.decode(envelope.manifest)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CorruptBackup(path, str(error)) from None


def log_point(point: Point, epoch: int) -> LogPoint:
    """Convert a location in the write-ahead log to the `LogPoint` type that backups use.

    `epoch` is the leader epoch of the record just before that location.
    """
    return LogPoint(point.lsn, point.offset, point.position, point.ts_ms, epoch)


def wal_point(point: LogPoint) -> Point:
    """Convert a `LogPoint` to the write-ahead log's equivalent type, dropping the epoch."""
    return Point(point.lsn, point.offset, point.position, point.ts_ms)
