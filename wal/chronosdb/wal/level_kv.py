"""A KeyValue store on LevelDB. No other module imports plyvel."""

import os
import shutil
from contextlib import suppress
from errno import EBADMSG, EDQUOT, EIO, EMFILE, ENFILE, ENOSPC
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, final

from chronosdb.wal.errors import DiskFull, LevelDbMissing, ViewsCorrupt, ViewsUnavailable
from chronosdb.wal.kv import after_prefix

try:  # The same binding under two names; the platform decides which is installed.
    import plyvel_next as plyvel
except ModuleNotFoundError:
    try:
        import plyvel
    except ModuleNotFoundError:
        raise LevelDbMissing(
            "a node needs plyvel, which has no wheel for this platform: use Python 3.14 on"
            " Linux or macOS, or run `apt install g++ libleveldb-dev python3-dev` and"
            " `pip install plyvel`",
            name="plyvel",
        ) from None

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

WRITE_BUFFER_BYTES = 8 * 1024 * 1024

_BLOOM_FILTER_BITS = 10
_DELETES_PER_BATCH = 10_000
# An iterator steps over this many tombstones in about 0.2 ms.
_COMPACT_MIN_DELETES = 1000
# A compaction that fills the disk makes LevelDB refuse all later writes.
_COMPACT_MIN_FREE_BYTES = 256 * 1024 * 1024
# LevelDB reports no errno, but its messages end with the text of one.
_OUT_OF_RESOURCES = tuple(map(os.strerror, (EMFILE, ENFILE, ENOSPC, EDQUOT)))
_UNREADABLE = tuple(map(os.strerror, (EIO, EBADMSG)))


@final
class LevelKV:
    """A LevelDB database, or its keys under one prefix. Create it with `open_or_rebuild`."""

    def __init__(self, db: Any, *, owner: bool, rebuilt: bool, prefix: bytes = b"") -> None:
        self._db = db
        # plyvel's prefixed_db, nested twice, would make a get three times slower.
        self._prefix = prefix
        self._owner = owner
        #: One list for a database and all its namespaces.
        self._corruption_listeners: list[Callable[[ViewsCorrupt], None]] = []
        self.rebuilt = rebuilt
        """Whether the database was corrupt when opened, and was therefore emptied."""

    @classmethod
    def open_or_rebuild(cls, path: str, *, write_buffer_bytes: int = WRITE_BUFFER_BYTES) -> LevelKV:
        """Open the database in `path`, whose parent must exist. Empty it if it is corrupt.

        Raises:
            ViewsUnavailable: the files are inaccessible, but may be intact.
        """
        try:
            had_files = any(Path(path).glob("*"))
            _make_private(path)
            if (db := _open_if_intact(path, write_buffer_bytes)) is not None:
                return cls(db, owner=True, rebuilt=False)
            plyvel.destroy_db(path)
            _make_private(path)
            return cls(_open(path, write_buffer_bytes, create=True), owner=True, rebuilt=had_files)
        except (plyvel.Error, OSError) as error:
            raise ViewsUnavailable(
                f"cannot open LevelDB in {path}: {_message(error)}; nothing was changed. Fix "
                "the cause (a full disk, the open file limit, another process) and try again. If "
                "files are lost, delete that folder: it is rebuilt from the logs"
            ) from error

    @staticmethod
    def destroy(path: str) -> None:
        """Delete the database in `path`, which must not be open.

        Raises:
            ViewsCorrupt: it cannot be removed.
        """
        try:
            plyvel.destroy_db(path)
        except plyvel.Error as error:
            raise _translate(error, "remove") from error

    def get(self, key: bytes) -> bytes | None:
        try:
            value: bytes | None = self._db.get(self._prefix + key, verify_checksums=True)
        except plyvel.Error as error:
            raise self._report(error, "read") from error
        return value

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        get = partial(self._db.get, verify_checksums=True)
        prefix = self._prefix
        try:
            return [get(prefix + key) for key in keys]
        except plyvel.Error as error:
            raise self._report(error, "read") from error

    def last(self) -> bytes | None:
        prefix = self._prefix
        try:
            with self._cursor() as cursor:
                if (end := after_prefix(prefix)) is not None:
                    cursor.seek(end)
                if cursor.valid():
                    cursor.prev()
                else:
                    cursor.seek_to_last()
                key: bytes | None = cursor.key() if cursor.valid() else None
        except plyvel.Error as error:
            raise self._report(error, "read") from error
        return key[len(prefix) :] if key is not None and key.startswith(prefix) else None

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes] = ()) -> None:
        # Sync each batch: LevelDB switches log files without syncing the old one, so a power loss
        # could lose this batch but keep the next.
        try:
            with self._db.write_batch(transaction=True, sync=True) as batch:
                put = batch.put
                delete = batch.delete
                prefix = self._prefix
                for key, value in puts:
                    put(prefix + key, value)
                for key in deletes:
                    delete(prefix + key)
        except plyvel.Error as error:
            raise self._report(error, "write") from error

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        end = after_prefix(self._prefix) if stop is None else self._prefix + stop
        prefix_bytes = len(self._prefix)
        try:
            with self._cursor() as cursor:
                cursor.seek(self._prefix + start)
                while cursor.valid():
                    key = cursor.key()
                    if end is not None and key >= end:
                        return
                    yield key[prefix_bytes:], cursor.value()
                    cursor.next()
        except plyvel.Error as error:
            raise self._report(error, "read") from error

    def delete_range(self, start: bytes, stop: bytes | None = None) -> None:
        """Delete a key range in batches.

        Deleted keys leave tombstones, which slow down scans. The first key is therefore deleted
        last: a concurrent scan of lower keys stops at that key instead of crossing the tombstones.
        A large range without an upper bound is also compacted, which removes its tombstones.
        """
        keys = (key for key, _ in self.scan(start, stop))
        if (first := next(keys, None)) is None:
            return
        batch = list(islice(keys, _COMPACT_MIN_DELETES))
        if len(batch) == _COMPACT_MIN_DELETES:
            while batch:
                self.write((), batch)
                last = batch[-1]
                batch = list(islice(keys, _DELETES_PER_BATCH))
            if stop is None:
                self._compact(first, last)
        self.write((), [first, *batch])

    def compact(self, start: bytes, stop: bytes) -> None:
        if shutil.disk_usage(self._db.name).free < _COMPACT_MIN_FREE_BYTES:
            raise DiskFull(f"compacting the views needs {_COMPACT_MIN_FREE_BYTES} free bytes")
        # The first round may only move all values into one file of the deepest level. That file is
        # rewritten when the second round's tombstones are merged into it.
        for _ in range(2):
            self.write((), [start, stop])
            self._db.compact_range(start=self._prefix + start, stop=self._prefix + stop)

    def namespaced(self, prefix: bytes) -> LevelKV:
        part = LevelKV(self._db, owner=False, rebuilt=self.rebuilt, prefix=self._prefix + prefix)
        part._corruption_listeners = self._corruption_listeners
        return part

    def on_corruption(self, listener: Callable[[ViewsCorrupt], None]) -> None:
        self._corruption_listeners.append(listener)

    def close(self) -> None:
        if self._owner:
            self._db.close()

    def _cursor(self) -> Any:
        """Create a raw iterator, which checks LevelDB's status after every move.

        plyvel's ordinary iterator mistakes an unreadable last block for the end of the data.
        """
        return self._db.raw_iterator(verify_checksums=True)

    def _compact(self, first: bytes, last: bytes) -> None:
        with suppress(OSError):  # Optional work: LevelDB drops the tombstones later by itself.
            if shutil.disk_usage(self._db.name).free >= _COMPACT_MIN_FREE_BYTES:
                self._db.compact_range(start=self._prefix + first, stop=self._prefix + last)

    def _report(self, error: Exception, action: str) -> ViewsCorrupt | ViewsUnavailable:
        """Translate a plyvel error, and notify the listeners if it indicates corruption."""
        translated = _translate(error, action)
        if isinstance(translated, ViewsCorrupt):
            for listener in self._corruption_listeners:
                listener(translated)
        return translated


def _make_private(path: str) -> None:
    """Let only its owner into the folder. LevelDB's own modes let everybody read."""
    Path(path).mkdir(mode=0o700, exist_ok=True)
    with suppress(PermissionError):  # Another user owns it, and has chosen to share it.
        Path(path).chmod(0o700)


def _open_if_intact(path: str, write_buffer_bytes: int) -> Any | None:
    """Open an existing database; return None if it is missing, corrupt or unreadable.

    `create_if_missing` is not used: if the file CURRENT were lost, LevelDB would silently discard
    its table files and open with only part of the data.
    """
    try:
        return _open(path, write_buffer_bytes, create=False)
    except plyvel.Error as error:
        if isinstance(error, plyvel.IOError) and not _message(error).endswith(_UNREADABLE):
            raise
        return None


def _open(path: str, write_buffer_bytes: int, *, create: bool) -> Any:
    return plyvel.DB(
        path,
        create_if_missing=create,
        error_if_exists=create,
        paranoid_checks=True,
        write_buffer_size=write_buffer_bytes,
        bloom_filter_bits=_BLOOM_FILTER_BITS,
        # Recompression during compaction would double the cost of an insert.
        compression=None,
    )


def _translate(error: Exception, action: str) -> ViewsCorrupt | ViewsUnavailable:
    """Convert a plyvel error to this package's equivalent."""
    problem = f"cannot {action} the views: {_message(error)}"
    if problem.endswith(_OUT_OF_RESOURCES):
        return ViewsUnavailable(
            f"{problem}; they are intact: remove the cause and restart the node"
        )
    return ViewsCorrupt(f"{problem}; the next start of the node rebuilds them from the logs")


def _message(error: Exception) -> str:
    """Return an error's message, which LevelDB gives as bytes."""
    message = error.args[0] if error.args else ""
    return message.decode(errors="replace") if isinstance(message, bytes) else str(error)
