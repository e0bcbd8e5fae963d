"""Stored queues: a topic for each band of priorities, each with one shared or fair group."""

import logging
from collections import defaultdict
from contextlib import suppress
from typing import Final

from chronosdb.client import AuthError, ChronosError, Conflict, NotFound
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.bindings import Binding, Bindings
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import GROUP, Names
from chronosdb.contrib.celery.priorities import Priorities
from chronosdb.contrib.celery.storing import store, store_at_once
from chronosdb.contrib.celery.topics import (
    RETENTION_MS,
    ensure_topic,
    group_mode,
    has_topic,
    or_create,
)
from chronosdb.contrib.queue_layout import Layouts
from chronosdb.contrib.task_identity import Bands, split_band

log: Final = logging.getLogger("chronosdb.celery")

_SETTINGS: Final = {"retention_ms": RETENTION_MS, "dedup_window_ms": RETENTION_MS}


class Queues:
    """The stored queues under one prefix."""

    def __init__(
        self,
        db: SyncClient,
        names: Names,
        bindings: Bindings,
        steps: tuple[int, ...],
        layouts: Layouts,
    ) -> None:
        self.layouts = layouts
        self._db = db
        self._names = names
        self._bindings = bindings
        self._default = Priorities(steps)
        self._bands = Bands(db)
        #: The topics for which the user lacks a grant that `store_at_once` needs, so that `store`
        #: is used.
        self._unguarded: set[str] = set()
        self._declared: dict[str, Priorities] = {}
        #: The topics whose group is known to exist, each with its queue and band.
        self._created: dict[str, tuple[str, int]] = {}
        #: The topics of all bands above 0, as of the last `refresh`. The set is replaced only when
        #: it changes, so channels can compare it by identity.
        self.bands: frozenset[str] = frozenset()

    def declare(self, queue: str, max_priority: int) -> None:
        """Record a queue's priorities. This creates nothing."""
        self._declared[queue] = Priorities(self._default.steps, max_priority)

    def inherit(self, parent: Queues) -> None:
        """Take over the declarations of a parent process, which kombu does not repeat."""
        self._declared |= parent._declared

    def refresh(self) -> None:
        """Look for new bands."""
        bands = frozenset(topic.name for topic in self._db.topics() if split_band(topic.name)[1])
        if bands != self.bands:
            self.bands = bands

    def recreate(self) -> None:
        """Create again those of this process's topics that somebody has deleted."""
        for queue, band in list(self._created.values()):
            self.create(queue, band)

    def create(self, queue: str, band: int) -> str:
        """Create a band's topic and group unless they exist, and return the topic's name."""
        topic = self._names.queue(queue, band)
        self._bindings.add(Binding("", "direct", queue, queue))
        layout = self.layouts.of(queue).like_queue(self._db, topic, self._names.queue(queue), GROUP)
        ensure_topic(self._db, topic, {**_SETTINGS, "partitions": layout.partitions})
        # Without a group, retention would not wait for the first worker.
        mode = group_mode(self._db, topic)
        if mode is None or (layout.fair and mode != "fair"):
            layout.create_group(self._db, topic, GROUP)
        if mode is None and band:
            self._bindings.announce(topic)
        self._created[topic] = queue, band
        return topic

    def create_for_producers(self, queue: str) -> None:
        """Create the topics of all of a queue's bands, if the cluster requires authentication.

        A producer normally creates a band at its first use, but may lack the grant to do so.
        """
        try:
            if self._db.auth.whoami() is not None:
                for band in sorted(self.priorities(queue).bands):
                    self.create(queue, band)
        except ChronosError as error:
            if error.retryable:
                raise
            log.warning("the producers of queue %r must create its priorities: %r", queue, error)

    def exists(self, queue: str) -> bool:
        """Tell whether any process has declared a queue."""
        return has_topic(self._db, self._names.queue(queue))

    @property
    def declared(self) -> list[str]:
        """The queues that this process has declared."""
        return list(self._declared)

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

    def topic_for(self, queue: str, envelope: Envelope, *, create: bool) -> str:
        """Return the topic of a message. With `create`, a band is created at its first use."""
        band = self.priorities(queue).band(envelope.properties.get("priority"))
        topic = self._names.queue(queue, band)
        return self.create(queue, band) if create and topic not in self._created else topic

    def put(self, queue: str, envelope: Envelope, send_id: str, *, replaces_any: bool) -> None:
        """Store a message in a queue, creating the queue if necessary."""
        topic = self.topic_for(queue, envelope, create=True)

        def create() -> None:
            self.create(queue, split_band(topic)[1])

        def put() -> None:
            bands = self._bands.beside(topic) if envelope.is_schedule else ()
            arguments = self._db, topic, envelope, send_id
            reuses_id = envelope.task_id is not None and (envelope.is_schedule or envelope.is_retry)
            if reuses_id and topic not in self._unguarded:
                try:
                    if store_at_once(*arguments, bands=bands, replaces_any=replaces_any):
                        return
                except AuthError:
                    self._unguarded.add(topic)
            store(*arguments, bands=bands, replaces_any=replaces_any)

        or_create(put, create)

    def size(self, queue: str, *, exact: bool) -> int:
        """Count the messages that are due, and that no consumer has.

        With `exact`, this includes the messages that workers have buffered beyond their prefetch
        counts, which costs another request.
        """
        return sum(self.waiting(topic, exact=exact) for topic in self.topics(queue))

    def waiting(self, topic: str, *, exact: bool = False) -> int:
        """Count one topic's messages as `size` does."""
        with suppress(NotFound):  # Another process is about to create the group.
            group = self._db.group(topic, GROUP)
            held = sum(one.leased for one in group.partitions)
            if held and exact:
                held = min(
                    held, sum(1 for _ in self._db.group_events(topic, GROUP, state="running"))
                )
            return group.lag - held
        return 0

    def purge(self, queue: str) -> int:
        """Discard the messages that no consumer has, due or not, and return their number."""
        return sum(map(self._purge, self.topics(queue)))

    def _purge(self, topic: str) -> int:
        """Discard one topic's messages that no consumer has, and return their number."""
        pending = self._db.cancel_where(topic)
        waiting = self.waiting(topic, exact=True)
        if not waiting:
            return pending
        try:
            # Unlike withdrawing, this also discards what a stopped worker had prefetched.
            self._db.reset_group(topic, GROUP, to="latest")
        except Conflict:  # Workers are running, and keep their tasks.
            waiting = self._db.cancel_where(topic, queued=True)
        return pending + waiting
