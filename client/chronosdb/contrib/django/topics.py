"""The topics of a back end: three for each queue, by priority, and one for results."""

import re
import zlib
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from hashlib import sha256
from typing import Any, Final, Literal
from urllib.parse import unquote

from django.utils.crypto import get_random_string

from chronosdb.client import AuthError, Conflict, NotFound, StoredEvent, sync
from chronosdb.contrib.django.config import Config
from chronosdb.contrib.outbox.creation import creation_header
from chronosdb.contrib.queue_layout import Layout

GROUP: Final = "django"
#: The suffixes of a queue's topic names, by the sign of the priority, most urgent first.
BANDS: Final = {1: ".high", 0: "", -1: ".low"}
#: The retention and the dedup window, which is the lifetime of a result. A node refuses a retention
#: that is shorter than the window, so its own default cannot be used.
_KEPT_MS: Final = 7 * 24 * 3_600_000
_QUEUE: Final = re.compile(r"((?:[\w-]|\.[0-9a-f]{2})+)(?:\.high|\.low)?")
_TAG_CHARS: Final = 8
_RESULT_ID: Final = re.compile(r"[0-9a-f]{8}[0-9A-Za-z]{24}")


class Topics:
    """The client of a back end, and the names of its topics."""

    def __init__(self, config: Config) -> None:
        self.db = sync.connect(
            config.server, token=config.token, tls=config.tls, timeout=config.timeout, lazy=True
        )
        self._prefix = config.prefix
        self.results = f"{config.prefix}_results"
        self._created: set[str] = set()
        self._layouts = config.layouts
        #: By topic: "fair" if `create` has asked for that mode and the group has it, or else None.
        self.modes: dict[str, Literal["fair"] | None] = {}

    def of(self, queue: str, priority: int) -> str:
        """Return the topic for a queue and a priority.

        Each byte of the queue's name other than a letter, digit, "_" or "-" is written as a dot and
        two hex digits.
        """
        name = re.sub(rb"[^\w-]", lambda byte: b".%02x" % byte[0][0], queue.encode()).decode()
        return f"{self._prefix}.{name}{BANDS[(priority > 0) - (priority < 0)]}"

    def holding(self, result_id: str, queues: Collection[str]) -> list[str]:
        """Return the topics that may hold a task, judging by the hash at the start of its id.

        If `queues` is empty, the topics of all queues are considered.
        """
        names = [self.of(queue, band) for queue in queues for band in BANDS]
        names = names or [topic.name for topic in self.db.topics() if self._is_queue(topic.name)]
        return [name for name in names if result_id.startswith(_tag(name))]

    def queues(self) -> set[str]:
        """Return the queues that have topics."""
        names = (topic.name for topic in self.db.topics() if self._is_queue(topic.name))
        return set(filter(None, map(self._queue_of, names)))

    def create(self, topic: str) -> None:
        """Create a topic of this back end, unless this process has done so. Ignore any other."""
        if topic in self._created or not (topic == self.results or self._is_queue(topic)):
            return
        layout = Layout() if topic == self.results else self._layouts.of(self._queue_of(topic))
        # An operator may have created the topic with other settings, and this user may not be
        # allowed to create topics.
        with suppress(Conflict, AuthError):
            self.db.create_topic(
                topic, layout.partitions, retention_ms=_KEPT_MS, dedup_window_ms=_KEPT_MS
            )
        if topic != self.results:
            with suppress(AuthError):  # Without a group, retention would not wait for a worker.
                layout = layout.like_queue(self.db, topic, self.of(self._queue_of(topic), 0), GROUP)
                self.modes[topic] = layout.create_group(self.db, topic, GROUP)
        self._created.add(topic)

    def creation_header(self, queue: str) -> dict[str, str]:
        """Return the header with which any relay creates a queue's topic as `create` would."""
        return creation_header(GROUP, _KEPT_MS, self._layouts.of(queue))

    def publish(self, topic: str, **event: Any) -> None:
        """Publish to a topic, which is created first, and again if somebody has deleted it."""
        self.create(topic)
        try:
            self.db.publish(topic, **event)
        except NotFound:
            self._created.discard(topic)
            self.create(topic)
            self.db.publish(topic, **event)

    def save_result(self, result_id: str, key: bytes | None, payload: bytes) -> None:
        """Store the new state of a result."""
        self.publish(self.results, payload=payload, message_id=result_id, key=key, replace=True)

    def saved_event(self, result_id: str) -> StoredEvent | None:
        """Return the event with the last state of a result, or None if its task has not started."""
        with suppress(NotFound):
            return self.db.get(self.results, result_id)
        return None

    def saved_result(self, result_id: str) -> bytes | None:
        """Return the payload of `saved_event`."""
        saved = self.saved_event(result_id)
        return None if saved is None else saved.payload

    def erase(self, key: str) -> None:
        """Erase a key in all queues, and then in the results, which no task can add to by then."""
        names = [one.name for one in self.db.topics() if self._is_queue(one.name)]
        for topic in (*filter(self._queue_of, names), self.results):
            with suppress(NotFound):
                self.db.erase(topic, key=key)

    def _queue_of(self, topic: str) -> str:
        parts = _QUEUE.fullmatch(topic, len(self._prefix) + 1)
        return unquote(parts[1].replace(".", "%")) if parts else ""

    def _is_queue(self, topic: str) -> bool:
        return topic.startswith(f"{self._prefix}.")


@cache
def shared_topics(config: Config) -> Topics:
    """Return this process's shared `Topics` for a configuration.

    Django makes a back end for each thread or async task, and they should all use one client.
    """
    return Topics(config)


def new_result_id(topic: str) -> str:
    """Return a new random id that begins with a hash of the task's topic.

    A look-up then needs to ask only that topic.
    """
    return _tag(topic) + get_random_string(32 - _TAG_CHARS)


def occurrence_id(message_id: str) -> str:
    """Return the result id of a recurring task's event, whose own id names its schedule."""
    return sha256(message_id.encode()).hexdigest()[:32]


def is_result_id(text: object) -> bool:
    """Return whether `new_result_id` could have returned this."""
    return isinstance(text, str) and _RESULT_ID.fullmatch(text) is not None


def _tag(topic: str) -> str:
    return f"{zlib.crc32(topic.encode()):0{_TAG_CHARS}x}"
