"""Bindings, stored so that a producer routes to queues that only workers have declared.

Each binding is an event that stays pending. Removing the binding cancels it. The events that fire
in the same topic announce new bands of priorities, and batches of revocations.
"""

import json
import re
from contextlib import suppress
from functools import lru_cache, partial
from typing import Final, NamedTuple

from chronosdb.client import NotFound
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.runtime import now_s
from chronosdb.contrib.celery.topics import ensure_topic, or_create
from chronosdb.contrib.task_identity import digest

#: A due time that never comes: 9999-01-01.
_NEVER_MS: Final = 253_370_764_800_000
#: How long the bindings of an exchange with temporary queues are cached. Transient messages may
#: miss a new binding for this long.
_CACHE_S: Final = 2.0
_WILDCARDS: Final = {"*": r"[^.]+", "#": ".*"}


class Binding(NamedTuple):
    """A route from an exchange to a queue.

    Every stored queue is bound to the exchange "". A binding without a queue says that temporary
    queues listen to the exchange's broadcast topic.
    """

    exchange: str
    kind: str = "fanout"
    pattern: str = ""
    queue: str = ""

    def matches(self, routing_key: str) -> bool:
        """Tell whether a message takes this route."""
        if self.kind == "topic":
            return bool(_compiled(self.pattern).match(routing_key))
        return self.kind == "fanout" or self.pattern == routing_key


class Bindings:
    """The bindings in one topic."""

    def __init__(self, db: SyncClient, topic: str) -> None:
        self._db = db
        self._topic = topic
        #: The bindings of each exchange that has temporary queues, and when they were read.
        self._cache: dict[str, tuple[list[Binding], float]] = {}

    def add(self, binding: Binding) -> None:
        """Store a binding, unless it exists."""
        name = _id(binding)
        key = _key(binding.exchange)
        payload = json.dumps(binding._asdict())
        create = partial(ensure_topic, self._db, self._topic, {"max_delay_ms": _NEVER_MS})
        found = or_create(partial(self._db.get, self._topic, name, key=key), create)
        if found is None or found.state != "pending" or found.payload != payload.encode():
            self._db.publish(
                self._topic, payload, message_id=name, key=key, at=_NEVER_MS, replace=True
            )
            self._cache.pop(binding.exchange, None)

    def announce(self, topic: str) -> None:
        """Tell the running workers about a new topic, or about new notes in that of the revocations."""
        self._db.publish(self._topic, topic)

    def remove(self, binding: Binding) -> None:
        """Delete a binding, if it exists."""
        with suppress(NotFound):
            self._db.cancel(self._topic, _id(binding), key=_key(binding.exchange))
        self._cache.pop(binding.exchange, None)

    def of(self, exchange: str | None, *, cached: bool = False) -> list[Binding]:
        """Return the bindings of an exchange, or of all."""
        if cached and (known := self._cache.get(exchange or "")) and now_s() < known[1] + _CACHE_S:
            return known[0]
        try:
            events = self._db.pending(self._topic, key=None if exchange is None else _key(exchange))
            found = [Binding(**event.json()) for event in events]
        except NotFound:
            return []
        if exchange and any(not binding.queue for binding in found):
            self._cache[exchange] = found, now_s()
        return found


def _id(binding: Binding) -> str:
    return digest(json.dumps([binding.exchange, binding.pattern, binding.queue]))


def _key(exchange: str) -> str:
    return digest(exchange)[:16]


@lru_cache(maxsize=1024)
def _compiled(pattern: str) -> re.Pattern[str]:
    """Compile a topic exchange's pattern as kombu does. The outbox's relay may not have kombu."""
    try:
        from kombu.transport.virtual.exchange import TopicExchange  # noqa: PLC0415
    except ImportError:
        words = (_WILDCARDS.get(word, re.escape(word)) for word in pattern.split("."))
        return re.compile(r"\.".join(words) + "$")
    return re.compile(TopicExchange(None).key_to_pattern(pattern))
