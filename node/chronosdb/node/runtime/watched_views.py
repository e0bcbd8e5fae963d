"""The view store, with its reads passed through a `DiskWatch`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar, TypeVarTuple, final

from chronosdb.node.runtime.disk_watch import DiskWatch
from chronosdb.node.runtime.loop_reads import SECTION
from chronosdb.wal import KeyValue

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

#: The most rows in one brief read. Cached ones must never take long enough to count as stalled.
_ROWS_MAX: Final = 256


@final
class WatchedViews:
    """A `KeyValue` whose reads inside `briefly` may raise ReadStalled."""

    def __init__(
        self, store: KeyValue, watch: DiskWatch, reading: threading.Lock | None = None
    ) -> None:
        self._store = store
        self._watch = watch
        self._is_root = reading is None
        #: Held during a brief read, which may outlive its caller but not the database.
        self._reading = reading or threading.Lock()
        self.write, self.delete_range = store.write, store.delete_range
        self.compact, self.on_corruption = store.compact, store.on_corruption

    def get(self, key: bytes) -> bytes | None:
        return self._read(self._store.get, key) if SECTION.is_brief else self._store.get(key)

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        if not SECTION.is_brief:
            return self._store.get_many(keys)
        rest, values = iter(keys), []
        while some := list(islice(rest, _ROWS_MAX)):
            values += self._read(self._store.get_many, some)
        return values

    def last(self) -> bytes | None:
        return self._read(self._store.last) if SECTION.is_brief else self._store.last()

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        rows = self._store.scan(start, stop)
        return self._in_steps(rows) if SECTION.is_brief else rows

    def namespaced(self, prefix: bytes) -> KeyValue:
        return WatchedViews(self._store.namespaced(prefix), self._watch, self._reading)

    def close(self) -> None:
        if self._is_root:
            with self._reading:
                self._store.close()

    def _in_steps(self, rows: Iterator[T]) -> Iterator[T]:
        """Yield `rows`, reading further ahead the more of them are wanted."""
        count = 2
        while True:
            some = self._read(lambda wanted: list(islice(rows, wanted)), count)
            yield from some
            if len(some) < count:
                return
            count = min(2 * count, _ROWS_MAX)

    def _read(self, call: Callable[[*Ts], T], *args: *Ts) -> T:
        def locked() -> T:
            with self._reading:
                return call(*args)

        return self._watch.read(locked)
