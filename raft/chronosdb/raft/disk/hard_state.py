"""The durable term and vote. Losing either could give one term two leaders."""

from functools import partial
from typing import Self

import msgpack

from chronosdb.raft.disk.sealed import seal, unseal
from chronosdb.raft.disk.storage import Storage, Write
from chronosdb.raft.errors import StorageCorruptError
from chronosdb.raft.unpacking import unpack

MAGIC = b"CHRONBAL"
VERSION = 1


class HardState:
    """The current term and vote, cached in memory."""

    def __init__(self, storage: Storage, path: str, term: int, voted_for: str | None) -> None:
        self._storage = storage
        self._path = path
        #: Invariant: never decreases.
        self.term = term
        #: The candidate that this node voted for in `term`, if any.
        self.voted_for = voted_for
        #: Whether changes wait for `take_write`.
        self.is_deferred = False
        self.is_dirty = False

    @classmethod
    def create(cls, storage: Storage, path: str) -> Self:
        """Create the hard state of a new node."""
        hard_state = cls(storage, path, 0, None)
        hard_state.record(0, None)
        return hard_state

    @classmethod
    def open(cls, storage: Storage, path: str) -> Self:
        """Load the hard state; raise StorageCorruptError if it is corrupt."""
        payload = unseal(MAGIC, VERSION, storage.read_file(path), path)
        try:
            plain = unpack(payload)
        except (ValueError, TypeError) as error:  # msgpack's own errors all derive from these
            raise StorageCorruptError(f"{path}: the Raft term and vote are corrupt") from error
        match plain:
            case [int(term), None | str() as voted_for]:
                return cls(storage, path, term, voted_for)
            case _:
                raise StorageCorruptError(f"{path}: the Raft term and vote are corrupt")

    def record(self, term: int, voted_for: str | None) -> None:
        """Store the term and vote, durably unless deferred. A vote cannot change within its term."""
        assert term >= self.term, (term, self.term)
        assert term > self.term or self.voted_for in {None, voted_for}, (self.voted_for, voted_for)
        if not self.is_deferred:
            self._write(term, voted_for)
        self.term = term
        self.voted_for = voted_for
        self.is_dirty = self.is_deferred

    def take_write(self) -> Write:
        """Return the work that makes the current term and vote durable."""
        self.is_dirty = False
        return partial(self._write, self.term, self.voted_for)

    def _write(self, term: int, voted_for: str | None) -> None:
        image = seal(MAGIC, VERSION, msgpack.packb([term, voted_for]))
        self._storage.write_file_atomic(self._path, image)
