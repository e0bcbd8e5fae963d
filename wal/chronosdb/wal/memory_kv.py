"""An in-memory KeyValue store for tests, simulation and embedded nodes."""

from bisect import bisect_left
from typing import TYPE_CHECKING, final

from chronosdb.wal.kv import after_prefix

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from chronosdb.wal.errors import ViewsCorrupt


@final
class MemoryKV:
    """A KeyValue store backed by a dict."""

    def __init__(self) -> None:
        self._data: dict[bytes, bytes] = {}
        # The sorted keys, or None if they must be sorted again.
        self._ordered: list[bytes] | None = []

    def get(self, key: bytes) -> bytes | None:
        return self._data.get(key)

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        get = self._data.get
        return [get(key) for key in keys]

    def last(self) -> bytes | None:
        keys = self.keys(b"", None)
        return keys[-1] if keys else None

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes] = ()) -> None:
        new = dict(puts)
        gone = list(deletes)
        before = len(self._data)
        self._data.update(new)
        if len(self._data) != before or any(key in self._data for key in gone):
            self._ordered = None
        for key in gone:
            self._data.pop(key, None)

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        keys = self.keys(start, stop)
        yield from [(key, self._data[key]) for key in keys]

    def delete_range(self, start: bytes, stop: bytes | None = None) -> None:
        self.write((), self.keys(start, stop))

    def compact(self, start: bytes, stop: bytes) -> None:
        """Do nothing: this store keeps no earlier values."""

    def namespaced(self, prefix: bytes) -> _Namespace:
        return _Namespace(self, prefix)

    def on_corruption(self, listener: Callable[[ViewsCorrupt], None]) -> None:
        """Do nothing: this store never raises ViewsCorrupt."""

    def close(self) -> None:
        """Do nothing: the data stays readable."""

    def keys(self, start: bytes, stop: bytes | None) -> list[bytes]:
        """Return the sorted keys with `start` <= key < `stop`."""
        if self._ordered is None:
            self._ordered = sorted(self._data)
        keys = self._ordered
        end = len(keys) if stop is None else bisect_left(keys, stop)
        return keys[bisect_left(keys, start) : end]


@final
class _Namespace:
    """The part of a MemoryKV under one key prefix."""

    def __init__(self, store: MemoryKV, prefix: bytes) -> None:
        self._store = store
        self._prefix = prefix

    def get(self, key: bytes) -> bytes | None:
        return self._store.get(self._prefix + key)

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        return self._store.get_many(self._prefix + key for key in keys)

    def last(self) -> bytes | None:
        keys = self._store.keys(self._prefix, self._stop(None))
        return keys[-1][len(self._prefix) :] if keys else None

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes] = ()) -> None:
        prefix = self._prefix
        self._store.write(
            ((prefix + key, value) for key, value in puts), (prefix + key for key in deletes)
        )

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        cut = len(self._prefix)
        for key, value in self._store.scan(self._prefix + start, self._stop(stop)):
            yield key[cut:], value

    def delete_range(self, start: bytes, stop: bytes | None = None) -> None:
        self._store.delete_range(self._prefix + start, self._stop(stop))

    def compact(self, start: bytes, stop: bytes) -> None:
        """Do nothing: this store keeps no earlier values."""

    def namespaced(self, prefix: bytes) -> _Namespace:
        return _Namespace(self._store, self._prefix + prefix)

    def on_corruption(self, listener: Callable[[ViewsCorrupt], None]) -> None:
        """Do nothing: this store never raises ViewsCorrupt."""

    def close(self) -> None:
        """Do nothing: the parent store, which holds the data, stays open."""

    def _stop(self, stop: bytes | None) -> bytes | None:
        return after_prefix(self._prefix) if stop is None else self._prefix + stop
