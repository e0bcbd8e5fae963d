"""A view store that keeps a snapshot after each change, to simulate lost writes."""

from collections.abc import Callable, Iterable, Iterator
from typing import final

from chronosdb.wal import KeyValue, MemoryKV


@final
class SnapshotViews:
    """A view store whose snapshots persist across simulated restarts."""

    def __init__(self) -> None:
        self._store = MemoryKV()
        #: The snapshots, oldest first. Never empty.
        self.history: list[dict[bytes, bytes]] = [{}]

    def open(self) -> KeyValue:
        return _SnapshotStore(self._store, self._remember)

    def revert(self, age: int) -> None:
        """Undo the last `age` changes, as a power cut might."""
        del self.history[max(1, len(self.history) - age) :]
        self._store = store_of(self.history[-1])

    def _remember(self) -> None:
        self.history.append(dict(self._store.scan()))


def store_of(rows: dict[bytes, bytes]) -> MemoryKV:
    store = MemoryKV()
    store.write(rows.items())
    return store


@final
class _SnapshotStore:
    """A store wrapper that takes a snapshot after every change."""

    def __init__(self, part: KeyValue, remember: Callable[[], None]) -> None:
        self._part = part
        self._remember = remember

    def get(self, key: bytes) -> bytes | None:
        return self._part.get(key)

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        return self._part.get_many(keys)

    def last(self) -> bytes | None:
        return self._part.last()

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes] = ()) -> None:
        self._part.write(puts, deletes)
        self._remember()

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        return self._part.scan(start, stop)

    def delete_range(self, start: bytes, stop: bytes | None = None) -> None:
        self._part.delete_range(start, stop)
        self._remember()

    def compact(self, start: bytes, stop: bytes) -> None:
        self._part.compact(start, stop)

    def namespaced(self, prefix: bytes) -> KeyValue:
        return _SnapshotStore(self._part.namespaced(prefix), self._remember)

    def close(self) -> None:
        self._part.close()
