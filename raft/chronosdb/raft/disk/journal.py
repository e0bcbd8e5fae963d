"""The durable Raft log: entries in memory, mirrored by one append-only file.

Changes are buffered until `sync`, which runs before anything is committed or sent. Appends take one
write and one fdatasync. Compaction and snapshot installation replace the file atomically.

A truncation reaches the file only when a conflicting entry replaces the truncated ones (see
`record.py`). This is deliberate: PySyncObj sometimes truncates committed entries and re-adds them
later, and a crash in between must not lose them.
"""

import errno
from functools import partial
from typing import Self

from chronosdb.raft.disk.record import Entry, encode_group, journal_image, scan
from chronosdb.raft.disk.storage import File, Storage, Write
from chronosdb.raft.errors import JournalFullError, MetadataFailedError, StorageCorruptError


class Journal:
    """The durable Raft log. After one I/O error, it rejects all further writes."""

    def __init__(
        self, storage: Storage, path: str, file: File, entries: list[Entry], end: int
    ) -> None:
        self._storage = storage
        self._path = path
        self._file = file
        #: Invariant: indexes are consecutive; terms never decrease.
        self.entries = entries
        #: Truncated entries that are still in the file. Invariant: they continue `entries`.
        self._truncated: list[Entry] = []
        #: Entries to be appended by the next `sync`, in order.
        self._pending: list[Entry] = []
        #: The next `sync` replaces the file; `_pending` is then irrelevant.
        self._replace_file = False
        #: The file size. Invariant: the file is durable up to here before the next write begins.
        self._end = end
        #: Everything up to this index is known to be committed, from a snapshot.
        self.committed_floor = 1
        self._failed: BaseException | None = None
        #: Whether `sync` leaves the changes to `take_write`.
        self.is_deferred = False

    @classmethod
    def create(cls, storage: Storage, path: str) -> Self:
        """Create an empty journal durably."""
        storage.write_file_atomic(path, journal_image([]))
        return cls.open(storage, path)

    @classmethod
    def open(cls, storage: Storage, path: str) -> Self:
        """Load the journal and truncate a torn tail; raise StorageCorruptError on corruption."""
        file = storage.open(path, create=False)
        try:
            data = file.pread(file.size(), 0)
            found = scan(data, path)
            if found.end < len(data):
                file.truncate(found.end)
            # Make the tail durable before it is used. Rewrite it first: after a failed sync, the
            # page cache marks unwritten pages as clean.
            if found.durable < found.end:
                file.pwrite([data[found.durable : found.end]], found.durable)
            file.fdatasync()
        except BaseException:
            file.close()
            raise
        return cls(storage, path, file, found.entries, found.end)

    @property
    def first_index(self) -> int:
        """The index of the first entry. The journal must not be empty."""
        return self.entries[0].idx

    @property
    def last_index(self) -> int:
        """The index of the last entry, or 0 if the journal is empty."""
        return self.entries[-1].idx if self.entries else 0

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is not in the journal."""
        if self.entries and self.first_index <= index <= self.last_index:
            return self.entries[index - self.first_index].term
        return None

    def append(self, entry: Entry) -> None:
        """Append an entry to the Raft log. The next `sync` writes it to disk.

        The write is skipped if the same entry was truncated only in memory and is still on disk.
        """
        self._raise_if_failed()
        if self.entries:
            assert entry.idx == self.last_index + 1, (entry.idx, self.last_index)
            assert entry.term >= self.entries[-1].term, (entry.term, self.entries[-1].term)
        self.entries.append(entry)
        if self._truncated and self._truncated[0] == entry:
            del self._truncated[0]
        else:
            self._truncated = []
            self._pending.append(entry)

    def truncate_from(self, position: int) -> None:
        """Keep only the first `position` entries of the in-memory Raft log.

        The removed entries stay on disk until new entries replace them.
        """
        assert position >= 0, position
        self._truncated = self.entries[position:] + self._truncated
        del self.entries[position:]

    def restore(self) -> list[Entry]:
        """Undo any truncation that has not been followed by new entries.

        Returns the entries that were put back into the in-memory Raft log.
        """
        restored, self._truncated = self._truncated, []
        self.entries += restored
        return restored

    def drop_before(self, position: int) -> None:
        """Compact the Raft log by dropping its first `position` entries.

        A durable snapshot must already include those entries.
        """
        assert 0 <= position < len(self.entries), position
        if position:
            self.entries = self.entries[position:]
            self._replace_file = True

    def clear(self) -> None:
        """Drop all Raft log entries, because a snapshot replaces them.

        The caller must append the snapshot's last two entries before the next `sync`.
        """
        self.entries = []
        self._truncated = []
        self._replace_file = True

    def align(self, older: Entry, newest: Entry) -> None:
        """Trim the Raft log on disk so that it begins with a snapshot's last two entries.

        PySyncObj requires this. If the log began earlier, as after a crash just before compaction,
        the library would discard the whole log, including entries committed after the snapshot.

        Raises:
            StorageCorruptError: entries between the snapshot and the journal are missing.
        """
        assert newest.idx == older.idx + 1, (older.idx, newest.idx)
        if self.entries and self.first_index > older.idx:
            raise StorageCorruptError(
                f"{self._path}: entries are missing: the journal begins at Raft index "
                f"{self.first_index}, leaving a gap after its snapshot at index {older.idx}"
            )
        start = older.idx - self.first_index if self.entries else 0
        if self.entries[start : start + 2] == [older, newest]:
            self.drop_before(start)
        else:
            self.clear()
            self.append(older)
            self.append(newest)
        self.committed_floor = newest.idx
        self.sync()

    @property
    def is_dirty(self) -> bool:
        """Whether there are changes that no write has taken yet."""
        return self._replace_file or bool(self._pending)

    def sync(self) -> None:
        """Make all changes durable, unless deferred. A storage error is fatal and never retried."""
        self._raise_if_failed()
        if self.is_deferred or not self.is_dirty:
            return
        try:
            self.take_write()()
        except BaseException as error:
            self._failed = error
            raise

    def take_write(self) -> Write:
        """Return the work that makes all changes durable. It must succeed before the next is run."""
        pending = self._pending
        start = self._end
        self._pending = []
        if not self._replace_file:
            records, self._end = encode_group(pending, start)
            return partial(self._append, records, start)
        # Include the truncated entries, which may still be restored.
        image = journal_image(self.entries + self._truncated)
        self._end = len(image)
        self._replace_file = False
        return partial(self._rewrite_file, image)

    def _append(self, records: list[bytes], start: int) -> None:
        try:
            self._file.pwrite(records, start)
        except OSError as error:
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                raise JournalFullError(*error.args) from error
            raise
        self._file.fdatasync()

    def _rewrite_file(self, image: bytes) -> None:
        self._storage.write_file_atomic(self._path, image)
        self._file.close()
        self._file = self._storage.open(self._path, create=False)

    def close(self) -> None:
        """Close the file, discarding unsynced changes."""
        self._file.close()

    def _raise_if_failed(self) -> None:
        if self._failed is not None:
            raise MetadataFailedError(
                f"Raft log {self._path} rejects writes after an earlier error; restart the node"
            ) from self._failed
