"""Stored queues: a topic for each band of priorities, each with one shared group."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import Final

from chronosdb.client import Conflict, NotFound
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.bindings import Binding, Bindings
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import GROUP, Names, event_id, split_band
from chronosdb.contrib.celery.priorities import Priorities
from chronosdb.contrib.celery.topics import ensure_topic, has_topic, or_create

_DAY_MS: Final = 24 * 3_600_000
#: Finished tasks can be looked up for a day. Unfinished ones are kept however old they are.
_SETTINGS: Final = {"retention_ms": _DAY_MS, "dedup_window_ms": _DAY_MS}


class Queues:
    """The stored queues under one prefix."""

    def __init__(
        self, db: SyncClient, names: Names, bindings: Bindings, steps: tuple[int, ...]
    ) -> None:
        self._db = db
        self._names = names
        self._bindings = bindings
        self._default = Priorities(steps)
        self._declared: dict[str, Priorities] = {}
        #: The topics whose group is known to exist.
        self._created: set[str] = set()

    def declare(self, queue: str, max_priority: int) -> None:
        """Create a queue unless it exists."""
        self.create(queue, 0)
        self._declared[queue] = Priorities(self._default.steps, max_priority)

    def create(self, queue: str, band: int) -> str:
        """Create a band's topic and group unless they exist, and return the topic's name."""
        topic = self._names.queue(queue, band)
        self._bindings.add(Binding("", "direct", queue, queue))
        ensure_topic(self._db, topic, _SETTINGS)
        # Without a group, retention would not wait for the first worker.
        if all(group.name != GROUP for group in self._db.groups(topic)):
            self._db.create_group(topic, GROUP, mode="shared")
        self._created.add(topic)
        return topic

    def exists(self, queue: str) -> bool:
        """Tell whether any process has declared a queue."""
        return has_topic(self._db, self._names.queue(queue))

    def is_declared(self, queue: str) -> bool:
        """Tell whether this process has declared a queue."""
        return queue in self._declared

    def priorities(self, queue: str) -> Priorities:
        """Return a queue's priorities, as far as this process knows them."""
        return self._declared.get(queue, self._default)

    def topics(self, *queues: str) -> dict[str, int]:
        """Return the existing topics of some queues, each with its band."""
        by_queue: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for topic in self._db.topics():
            base, band = split_band(topic.name)
            by_queue[base][topic.name] = band
        return dict(item for one in queues for item in by_queue[self._names.queue(one)].items())

    def put(self, queue: str, envelope: Envelope, send_id: str) -> None:
        """Store a message in a queue, creating the queue if necessary."""
        band = self.priorities(queue).band(envelope.properties.get("priority"))
        topic = self._names.queue(queue, band)

        def create() -> None:
            self.create(queue, band)

        if topic not in self._created:
            create()
        or_create(partial(store, self._db, topic, envelope, send_id), create)

    def size(self, queue: str) -> int:
        """Count the messages that are due, and that no consumer has."""
        return sum(map(self.waiting, self.topics(queue)))

    def waiting(self, topic: str) -> int:
        """Count one topic's messages that are due, and that no consumer has."""
        with suppress(NotFound):  # Another process is about to create the group.
            return sum(one.lag - one.leased for one in self._db.group(topic, GROUP).partitions)
        return 0

    def purge(self, queue: str) -> int:
        """Discard the messages that no consumer has, due or not, and return their number."""
        return sum(map(self._purge, self.topics(queue)))

    def _purge(self, topic: str) -> int:
        pending, waiting = self._db.cancel_where(topic), self.waiting(topic)
        if not waiting:
            return pending
        try:
            # Unlike withdrawing, this also discards what a stopped worker had prefetched.
            self._db.reset_group(topic, GROUP, to="latest")
        except Conflict:  # Workers are running, and keep their tasks.
            waiting = self._db.cancel_where(topic, queued=True)
        return pending + waiting


def store(db: SyncClient, topic: str, envelope: Envelope, send_id: str) -> None:
    """Publish a message, once however often this is called with the same `send_id`.

    A task's event has the task's id, which Celery reuses for retries and replacements.
    """
    if envelope.task_id is None:
        db.publish(topic, envelope.encode(), message_id=send_id)
        return
    name, due_ms = event_id(envelope.task_id), envelope.due_ms
    # The header makes equal messages differ, so that only a repeated send is a duplicate.
    meta = {"task": str(envelope.headers["task"]), "send_id": send_id}
    publish = partial(db.publish, topic, envelope.encode(), meta=meta, at=due_ms)
    if due_ms is None:
        with suppress(Conflict):
            publish(message_id=name)
            return
        earlier = db.get(topic, name)
        if (earlier is not None and earlier.state == "pending") or db.get(topic, send_id):
            publish(message_id=send_id)  # The task that waits for its time keeps the id.
            return
    publish(message_id=name, replace=True, idempotency_key=send_id)
