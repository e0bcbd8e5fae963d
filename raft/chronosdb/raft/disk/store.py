"""The metadata directory: the hard state (file `ballot`), the journal and the snapshot.

The files present determine how it opens. A lost file is never recreated.

    ballot  journal  snapshot
    no      no       no        a new node: create the ballot, then the journal
    yes     no       no        a new node that crashed between those steps
    yes     yes      any       an existing node
    otherwise                  corrupt: a file was removed
"""

from dataclasses import dataclass
from typing import Self

from chronosdb.raft.disk.hard_state import HardState
from chronosdb.raft.disk.journal import Journal
from chronosdb.raft.disk.snapshot import Snapshot, SnapshotFile
from chronosdb.raft.disk.storage import Storage, Write
from chronosdb.raft.errors import StorageCorruptError


@dataclass(slots=True)
class Store:
    """The open files of one node's metadata."""

    hard_state: HardState
    journal: Journal
    snapshots: SnapshotFile
    #: The snapshot loaded at startup. Invariant: the journal begins with its two entries.
    recovered: Snapshot | None

    @classmethod
    def open(cls, storage: Storage, directory: str) -> Self:
        """Open or create the Raft files in an existing directory; raises StorageCorruptError."""
        hard_state_path = f"{directory}/ballot"
        journal_path = f"{directory}/journal"
        snapshots = SnapshotFile(storage, f"{directory}/snapshot")
        found = (storage.exists(hard_state_path), storage.exists(journal_path), snapshots.exists())
        match found:
            case (False, False, False):
                hard_state = HardState.create(storage, hard_state_path)
                journal = Journal.create(storage, journal_path)
            case (True, False, False):
                hard_state = HardState.open(storage, hard_state_path)
                journal = Journal.create(storage, journal_path)
            case (True, True, _):
                hard_state = HardState.open(storage, hard_state_path)
                journal = Journal.open(storage, journal_path)
            case _:
                raise StorageCorruptError(_missing_files_message(directory, found))
        try:
            recovered = _recover(journal, snapshots)
        except BaseException:
            journal.close()
            raise
        return cls(hard_state, journal, snapshots, recovered)

    def defer(self) -> None:
        """Keep all further changes in memory until `take_writes`."""
        self.hard_state.is_deferred = self.journal.is_deferred = True
        self.snapshots.defer()

    @property
    def is_dirty(self) -> bool:
        """Whether `take_writes` has anything to return."""
        return self.journal.is_dirty or self.hard_state.is_dirty or self.snapshots.is_dirty

    def take_writes(self) -> list[Write]:
        """Return the work that makes all changes durable, to be run in order.

        The journal is last: it must neither have a term that the ballot lacks, nor begin after
        the snapshot.
        """
        files = self.hard_state, self.snapshots, self.journal
        return [file.take_write() for file in files if file.is_dirty]


def _recover(journal: Journal, snapshots: SnapshotFile) -> Snapshot | None:
    if snapshots.exists():
        recovered = snapshots.load()
        journal.align(recovered.older, recovered.newest)
        return recovered
    if journal.entries and journal.first_index != 1:
        raise StorageCorruptError(
            f"{snapshots.path} is missing, and the journal begins at {journal.first_index}: the "
            "earlier Raft entries are lost"
        )
    return None


def _missing_files_message(directory: str, found: tuple[bool, bool, bool]) -> str:
    names = ("ballot", "journal", "snapshot")
    present = [name for name, exists in zip(names, found, strict=True) if exists]
    return (
        f"{directory}: found only {', '.join(present)}; a node that lost one of its metadata files"
        " must not vote again"
    )
