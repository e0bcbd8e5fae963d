"""The topics that stand for queues and exchanges, and the queues that need none."""

import re
from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from chronosdb.contrib.task_identity import digest

#: The consumer group of every queue.
GROUP: Final = "celery"

_UUID: Final = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_GENERATED: Final = re.compile(rf"{_UUID}|\.pidbox\Z")
_REPLY: Final = re.compile(rf"(?:amq\.gen-)?{_UUID}")
#: A name that is used unchanged. "__" is reserved for the suffixes below.
_PLAIN: Final = re.compile(r"(?!.*__)(?!\.{1,2}\Z)[A-Za-z0-9._-]{1,200}(?<!\.dlq)")
_BROADCAST: Final = "__broadcast"


class Names:
    """The topic names under one prefix."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix and f"{prefix}."
        self.bindings = self._topic("celery") + "__bindings"
        self.revoked = self._topic("celery") + "__revoked"
        self.beat = self._topic("celery") + "__beat"

    def queue(self, queue: str, band: int = 0) -> str:
        """Return the topic that holds a queue's messages of one band of priorities."""
        return self._topic(queue) + (f"__p{band}" if band else "")

    def broadcast(self, exchange: str) -> str:
        """Return the topic that carries an exchange's messages to temporary queues."""
        return self._topic(exchange or "celery.replies") + _BROADCAST

    def _topic(self, name: str) -> str:
        name = self._prefix + name
        if _PLAIN.fullmatch(name):
            return name
        return f"{re.sub(r'[^A-Za-z0-9._-]', '-', name)[:200]}__{digest(name)[:12]}"


def is_temporary(queue: str, *, short_lived: bool, arguments: Mapping[str, Any]) -> bool:
    """Tell whether a queue belongs to one process, as those for control, events and replies do.

    Its flags are not enough to tell, because workers can share a queue that has `auto_delete`. So
    it must also have a generated name. That can mislead too, so a temporary queue becomes a stored
    one once it is used for tasks; see `Broker.keep`.
    """
    return (short_lived or "x-expires" in arguments) and bool(_GENERATED.search(queue))


def is_reply_queue(queue: str) -> bool:
    """Tell whether a queue is named like a reply queue, which is addressed without an exchange."""
    return bool(_REPLY.fullmatch(queue))


def is_uuid(value: object) -> bool:
    """Tell whether a task's id has the form of those that Celery generates."""
    return isinstance(value, str) and re.fullmatch(_UUID, value) is not None


def uuid_of(text: str) -> str:
    """Return a UUID, like those that Celery generates, that depends only on `text`."""
    return str(UUID(digest(text)[:32], version=5))
