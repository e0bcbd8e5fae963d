"""A wrapper of the view store that implements the attempts of `loop_reads.py`.

Inside an attempt, a thread makes each read, and the rows are kept for the next attempt. A kept row
is read again only if it has been written since. To know that, each finished write is appended to a
linked list, and each reader points to the last write that it has seen. Nothing else refers to the
older entries, so they are freed as soon as no unfinished reader needs them.
"""

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import islice
from typing import Final, NamedTuple, final

from chronosdb.node.runtime.disk.disk_watch import DiskWatch
from chronosdb.node.runtime.disk.loop_reads import CURRENT, KeptReads
from chronosdb.wal import KeyValue

Row = tuple[bytes, bytes]

#: The most keys, and the most rows of a scan, in one read. Longer requests are split, so that other
#: readers get a turn in between.
_KEYS_MAX: Final = 32
_ROWS_MAX: Final = 256


@dataclass
class _Write:
    """A finished write in the namespace `prefix`: to `keys`, or to the range [start, stop)."""

    prefix: bytes = b""
    keys: Sequence[bytes] = ()
    start: bytes | None = None
    stop: bytes | None = None
    next: _Write | None = None

    @cached_property
    def _sorted(self) -> list[bytes]:
        return sorted(self.prefix + key for key in self.keys)

    def touches(self, low: bytes, high: bytes) -> bool:
        """Tell whether this write may have changed a key in [low, high). Both are full keys."""
        if self.start is not None:
            return self.prefix + self.start < high and low < _end(self.prefix, self.stop)
        at = bisect_left(self._sorted, low)
        return at < len(self._sorted) and self._sorted[at] < high


class _Step(NamedTuple):
    """One read of a scan: at most `limit` rows from the range [start, stop)."""

    start: bytes
    stop: bytes | None
    limit: int


@dataclass(slots=True)
class _Kept:
    """What one piece of work has read from one namespace. The reading thread fills it."""

    #: The last write that the kept rows are known to reflect, and the attempt that checked this.
    seen: _Write
    attempt: int
    values: dict[bytes, bytes | None] = field(default_factory=dict)
    steps: dict[_Step, list[Row]] = field(default_factory=dict)

    def drop_written(self, prefix: bytes) -> None:
        """Forget the rows that were written since the last attempt. No read may be under way."""
        while (write := self.seen.next) is not None:
            self.seen = write
            if not (prefix.startswith(write.prefix) or write.prefix.startswith(prefix)):
                continue
            for key in [k for k in self.values if write.touches(prefix + k, prefix + k + b"\0")]:
                del self.values[key]
            for step, rows in list(self.steps.items()):
                stop = rows[-1][0] + b"\0" if len(rows) == step.limit else step.stop
                if write.touches(prefix + step.start, _end(prefix, stop)):
                    del self.steps[step]


@dataclass(slots=True)
class _Database:
    """The state that all namespaces of one store share."""

    watch: DiskWatch
    last_write: _Write = field(default_factory=_Write)
    writing: threading.Lock = field(default_factory=threading.Lock)
    #: Held during a read for the event loop. The read may outlive its caller, so `close` takes this
    #: lock to wait for it.
    reading: threading.Lock = field(default_factory=threading.Lock)

    def wrote(self, write: _Write) -> None:
        """Append a finished write to the linked list. Any thread may call this."""
        with self.writing:
            self.last_write.next = self.last_write = write

    def read(self, call: Callable[[], None]) -> None:
        def locked() -> None:
            with self.reading:
                call()

        self.watch.read(locked)


@final
class WatchedViews:
    """A `KeyValue` whose lookups and scans may raise ReadNeeded inside an attempt."""

    def __init__(self, store: KeyValue, watch: DiskWatch | _Database, prefix: bytes = b"") -> None:
        self._store = store
        self._is_root = isinstance(watch, DiskWatch)
        self._database = _Database(watch) if isinstance(watch, DiskWatch) else watch
        self._prefix = prefix
        self.last = store.last
        self.compact = store.compact
        self.on_corruption = store.on_corruption

    def get(self, key: bytes) -> bytes | None:
        return self._store.get(key) if CURRENT.reads is None else self.get_many([key])[0]

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        if (reads := CURRENT.reads) is None:
            return self._store.get_many(keys)
        wanted = list(keys)
        values = self._kept(reads).values
        missing = [key for key in dict.fromkeys(wanted) if key not in values]
        for at in range(0, len(missing), _KEYS_MAX):
            self._database.read(partial(self._look_up, missing[at : at + _KEYS_MAX], values))
        return list(map(values.__getitem__, wanted))

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[Row]:
        if (reads := CURRENT.reads) is None:
            return self._store.scan(start, stop)
        return self._in_steps(_Step(start, stop, 2), self._kept(reads).steps)

    def write(self, puts: Iterable[Row], deletes: Iterable[bytes] = ()) -> None:
        keys: list[bytes] = []

        def noted_puts() -> Iterator[Row]:
            for row in puts:
                keys.append(row[0])
                yield row

        def noted_deletes() -> Iterator[bytes]:
            for key in deletes:
                keys.append(key)
                yield key

        self._store.write(noted_puts(), noted_deletes())
        self._database.wrote(_Write(self._prefix, keys))

    def delete_range(self, start: bytes, stop: bytes | None = None) -> None:
        self._store.delete_range(start, stop)
        self._database.wrote(_Write(self._prefix, start=start, stop=stop))

    def namespaced(self, prefix: bytes) -> KeyValue:
        return WatchedViews(self._store.namespaced(prefix), self._database, self._prefix + prefix)

    def close(self) -> None:
        if self._is_root:
            with self._database.reading:
                self._store.close()

    def _kept(self, reads: KeptReads) -> _Kept:
        """Return the rows kept from this namespace, except any written since the last attempt."""
        kept: _Kept | None = reads.get(self)
        if kept is None:
            kept = reads[self] = _Kept(self._database.last_write, reads.attempts)
        elif kept.attempt != reads.attempts:
            kept.attempt = reads.attempts
            kept.drop_written(self._prefix)
        return kept

    def _look_up(self, keys: list[bytes], values: dict[bytes, bytes | None]) -> None:
        """Read the keys that `values` still lacks into it. This runs in the reading thread."""
        # Another read may have fetched some of the keys while this one waited for its turn.
        keys = [key for key in keys if key not in values]
        values.update(zip(keys, self._store.get_many(keys), strict=True))

    def _in_steps(self, step: _Step, steps: dict[_Step, list[Row]]) -> Iterator[Row]:
        """Yield a range of rows, reading it in steps that double in size up to `_ROWS_MAX`.

        A running checkpoint may write between two steps, so that they see different states of the
        store. That is harmless, because the views hold all of that checkpoint's rows in memory
        until it has ended.
        """
        while True:
            if step not in steps:
                self._database.read(partial(self._take_step, step, steps))
            yield from (rows := steps[step])
            if len(rows) < step.limit:
                return
            step = _Step(rows[-1][0] + b"\0", step.stop, min(2 * step.limit, _ROWS_MAX))

    def _take_step(self, step: _Step, steps: dict[_Step, list[Row]]) -> None:
        if step not in steps:
            steps[step] = list(islice(self._store.scan(step.start, step.stop), step.limit))


def _end(prefix: bytes, stop: bytes | None) -> bytes:
    """Return the full key at which a range ends. An open range gets a key above every real one."""
    return prefix + (b"\xff" * 1024 if stop is None else stop)
