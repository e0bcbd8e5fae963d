"""The interface of views: ordered key-value stores that hold state derived from a log.

A view records how much of the log it has applied, and can be rebuilt from the log. After a power
loss it must hold a prefix of its writes, because a gap would go unnoticed.
"""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from chronosdb.wal.errors import ViewsCorrupt


class KeyValue(Protocol):
    """An ordered key-value store. Every method may raise ViewsCorrupt or ViewsUnavailable."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """Return the value, or None, for each key."""

    def last(self) -> bytes | None:
        """Return the highest key, or None if the store is empty."""

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes] = ()) -> None:
        """Atomically apply the puts, then the deletes. Batches become durable in order."""

    def scan(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with `start` <= key < `stop` in order, as of the start of iteration."""

    def delete_range(self, start: bytes, stop: bytes | None = None) -> None:
        """Delete the keys with `start` <= key < `stop`. Not atomic."""

    def compact(self, start: bytes, stop: bytes) -> None:
        """Remove from the files the earlier values of the keys between two that are never used.

        Raises:
            DiskFull: there is too little space for it.
        """

    def namespaced(self, prefix: bytes) -> KeyValue:
        """Return a view of the keys that begin with `prefix`, with the prefix hidden."""

    def on_corruption(self, listener: Callable[[ViewsCorrupt], None]) -> None:
        """Register `listener` to be called, in the failing thread, when corruption is found.

        It runs before this store or any of its namespaces raises ViewsCorrupt.
        """

    def close(self) -> None:
        """Close the store. Does nothing on a sub-store returned by `namespaced`."""


def after_prefix(prefix: bytes) -> bytes | None:
    """Return the smallest key above all keys that begin with `prefix`, or None if none exists."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None
