"""State machine snapshots, which allow the journal to be compacted."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

import msgpack

from chronosdb.raft.disk.record import Entry
from chronosdb.raft.disk.sealed import seal, unseal
from chronosdb.raft.disk.storage import Storage, Write
from chronosdb.raft.errors import StorageCorruptError
from chronosdb.raft.limits import SNAPSHOT_BYTES_MAX
from chronosdb.raft.unpacking import unpack

MAGIC = b"CHRONSNP"
VERSION = 1
#: A few milliseconds of encoding.
_STEP_ROWS = 2_000


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A Raft snapshot of the cluster's metadata.

    `newest` is the last log entry that the snapshot includes. `older` is the entry before that one,
    which PySyncObj also requires.
    """

    state: list[Any]
    newest: Entry
    older: Entry
    voters: tuple[str, ...]


def encode_snapshot(snapshot: Snapshot) -> bytes:
    """Encode a snapshot file."""
    return next(image for image in encode_in_steps(snapshot) if image is not None)


def encode_in_steps(snapshot: Snapshot) -> Iterator[bytes | None]:
    """Yield None after each bounded step of encoding a snapshot file, and then the file.

    A part of the state may be an iterator, which is encoded as an array.
    """
    assert snapshot.newest.idx == snapshot.older.idx + 1, snapshot
    packer = msgpack.Packer()
    pieces = [packer.pack_array_header(4), packer.pack_array_header(len(snapshot.state))]
    for part in snapshot.state:
        if not isinstance(part, Iterator):
            pieces.append(packer.pack(part))
            continue
        header = len(pieces)
        count = 0
        while rows := list(islice(part, _STEP_ROWS)):
            pieces.append(b"".join(map(packer.pack, rows)))
            count += len(rows)
            if len(rows) == _STEP_ROWS:
                yield None
        pieces.insert(header, packer.pack_array_header(count))
    pieces += map(packer.pack, (snapshot.newest, snapshot.older, snapshot.voters))
    image = seal(MAGIC, VERSION, b"".join(pieces))
    assert len(image) <= SNAPSHOT_BYTES_MAX, len(image)
    yield image


def decode_snapshot(image: bytes, path: str) -> Snapshot:
    """Decode a snapshot file; raise StorageCorruptError if it is invalid."""
    payload = unseal(MAGIC, VERSION, image, path)
    try:
        state, newest, older, voters = unpack(payload)
        return Snapshot(state, Entry(*newest), Entry(*older), tuple(voters))
    except (ValueError, TypeError) as error:
        raise StorageCorruptError(f"{path}: the content is not a snapshot") from error


class SnapshotFile:
    """The one snapshot a node keeps, replaced atomically and durably."""

    def __init__(self, storage: Storage, path: str) -> None:
        self._storage = storage
        self.path = path
        #: Whether changes wait for `take_write`, and reads use `_image`. Set by `defer`.
        self._is_deferred = False
        self._image: bytes | None = None
        self.is_dirty = False

    def defer(self) -> None:
        """Keep the snapshot in memory from now on, so that only `take_write` needs the disk."""
        self._image = self.image() if self.exists() else None
        self._is_deferred = True

    def exists(self) -> bool:
        """Return whether a snapshot has been saved."""
        return self._image is not None if self._is_deferred else self._storage.exists(self.path)

    def load(self) -> Snapshot:
        """Load the snapshot; raise StorageCorruptError if it is corrupt."""
        return decode_snapshot(self.image(), self.path)

    def image(self) -> bytes:
        """Return the encoded snapshot, for sending to a follower."""
        return self._image or self._storage.read_file(self.path)

    def save(self, snapshot: Snapshot) -> None:
        """Replace the stored snapshot."""
        self.install(encode_snapshot(snapshot))

    def install(self, image: bytes) -> None:
        """Replace the stored snapshot with an image that was encoded here, or verified."""
        if self._is_deferred:
            self._image = image
            self.is_dirty = True
        else:
            self._storage.write_file_atomic(self.path, image)

    def take_write(self) -> Write:
        """Return the work that makes the last installed snapshot durable."""
        self.is_dirty = False
        return partial(self._storage.write_file_atomic, self.path, self.image())
