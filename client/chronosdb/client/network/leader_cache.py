"""The client's cache of partition leaders."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple

import anyio

from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import messages as m

#: Beyond this many topics, the least recently used one is evicted.
MAX_KNOWN: Final = 10_000


class Partition(NamedTuple):
    """A partition of a topic."""

    topic: str
    number: int


@dataclass(frozen=True, slots=True)
class _Topic:
    """A topic's cache entry: the address of each partition's leader, and the metadata version.

    An address is empty if the partition has no leader or the node is not part of a cluster.
    """

    leaders: Sequence[str]
    version: int


class LeaderCache:
    """An LRU cache of each topic's partition leaders. Entries may be stale."""

    def __init__(self) -> None:
        self._topics: dict[str, _Topic] = {}
        #: Fires when a topic's leaders have changed.
        self.changed = Signal()
        self._until_change: dict[anyio.CancelScope, None] = {}

    @contextmanager
    def until_change(self, timeout_s: float) -> Iterator[None]:
        """Leave the block when a topic's leaders change, or after a timeout."""
        with anyio.move_on_after(timeout_s) as scope:
            self._until_change[scope] = None
            try:
                yield
            finally:
                del self._until_change[scope]

    def of(self, partition: Partition) -> str:
        """Return the address of a partition's leader, or "" if it is unknown."""
        topic = self._known(partition.topic)
        if topic is None or partition.number >= len(topic.leaders):
            return ""
        return topic.leaders[partition.number]

    def all(self, topic: str) -> Sequence[str]:
        """Return a topic's leaders by partition; empty if the topic is not cached."""
        known = self._known(topic)
        return () if known is None else known.leaders

    def peek(self, topic: str) -> Sequence[str]:
        """Return the same as `all`, but safely from another thread.

        A cached topic may occasionally appear to be missing, while the event loop reorders the
        cache.
        """
        known = self._topics.get(topic)
        return () if known is None else known.leaders

    def update(self, reply: m.TopicReply) -> bool:
        """Cache the partition leaders from a node's response, and return whether they changed.

        A response that is older than the cached entry is ignored.
        """
        topic = reply.topic
        version = reply.version
        known = self._known(topic.name)
        if known is not None and version < known.version:
            return False
        self._topics[topic.name] = _Topic(tuple(topic.leaders), version)
        if len(self._topics) > MAX_KNOWN:
            del self._topics[next(iter(self._topics))]
        if tuple(topic.leaders) == (() if known is None else known.leaders):
            return False
        self.changed.fire()
        for scope in self._until_change:
            scope.cancel()
        return True

    def forget(self, topic: str) -> None:
        """Remove a deleted topic from the cache."""
        self._topics.pop(topic, None)

    def reset_versions(self) -> None:
        """Reset the cached metadata versions to 0, so that the next update is always accepted.

        This is needed because versions can go backwards when a cluster is restored from a backup.
        """
        self._topics = {name: _Topic(entry.leaders, 0) for name, entry in self._topics.items()}

    def _known(self, name: str) -> _Topic | None:
        """Return a topic's cached leaders, or None, and mark the topic as recently used."""
        topic = self._topics.pop(name, None)
        if topic is not None:
            self._topics[name] = topic
        return topic
