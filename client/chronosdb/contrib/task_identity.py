"""Decides which waiting Celery tasks a new one replaces, for the transport and the outbox relay.

A *schedule*, here, is a task's first run that has an ETA. It replaces the waiting schedules with
the same queue, task id, key and task name, whatever their priorities. These are its *rivals*. No
other task replaces or is replaced.

A relay may run without Celery, so this module does not import it.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from itertools import product
from typing import Any, Final, NamedTuple

from chronosdb.client import AuthError, Event, NotFound, Seams, StoredEvent
from chronosdb.client.sync import SyncClient

#: The event header of a schedule that also replaces other tasks under its id.
REPLACES_ANY: Final = "replaces_any"
#: The event header by which a node can tell a schedule. A stored schedule may lack it.
SCHEDULE: Final = "schedule"

_BAND: Final = re.compile(r"(.+)__p([0-9]{1,3})")
_ID_BYTES: Final = 128
#: How long a band that another process has created may go unnoticed.
_BANDS_MS: Final = 1000


class Identity(NamedTuple):
    """The fields that a schedule shares with those it replaces, and the event ids it may take."""

    task_id: object
    #: The task's name, or None to replace a task of any name.
    task: str | None
    key: bytes | None = None

    @property
    def first_id(self) -> str:
        """The event id by which users and revocations find the task."""
        return event_id(self.task_id)

    @property
    def second_id(self) -> str:
        """The event id that only schedules of this identity take."""
        suffix = f"/{self.key.hex()}" if self.key else ""
        return event_id(f"{self.task_id}/{self.task or '*'}{suffix}")

    @property
    def rival_headers(self) -> dict[str, str | bool]:
        """Headers that prove an event with the same key to be a rival, for use in a `Guard`."""
        return {SCHEDULE: True} if self.task is None else {SCHEDULE: True, "task": self.task}

    def replaces(self, earlier: Event | StoredEvent) -> bool:
        """Tell whether an event under one of these ids is a schedule that must give way."""
        headers = task_headers(earlier.payload)
        is_rival = is_schedule(headers) and earlier.key == self.key
        return is_rival and self.task in {None, str(headers["task"])}

    def rivals(
        self,
        topics: Iterable[str],
        waiting: Callable[[str, str, bytes | None], Event | StoredEvent | None],
    ) -> dict[tuple[str, str], object]:
        """Find the rivals in `topics`, and return their send ids by topic and event id.

        `waiting(topic, id, key)` returns the pending event with that id, or None.
        """
        return {
            place: event.meta.get("send_id")
            for place in product(topics, (self.first_id, self.second_id))
            if (event := waiting(*place, self.key)) is not None and self.replaces(event)
        }


class Bands:
    """Finds the topics of a queue's priorities, without a request for each task."""

    def __init__(self, db: SyncClient) -> None:
        self._db = db
        self._now_ms = Seams().now_ms
        self._read_ms = 0
        self._by_queue: dict[str, set[str]] = {}

    def beside(self, topic: str) -> list[str]:
        """Return `topic` and the topics of all other bands of the same queue."""
        if not 0 <= self._now_ms() - self._read_ms < _BANDS_MS:
            by_queue: dict[str, set[str]] = {}
            for one in self._db.topics():
                by_queue.setdefault(split_band(one.name)[0], set()).add(one.name)
            self._by_queue = by_queue
            self._read_ms = self._now_ms()
        bands = self._by_queue.setdefault(split_band(topic)[0], set())
        bands.add(topic)
        return sorted(bands)


def look_up(db: SyncClient, topic: str, name: str, key: bytes | None = None) -> StoredEvent | None:
    """Return an event, unless it or its topic is missing, or this user may not read it."""
    with suppress(NotFound, AuthError):
        return db.get(topic, name, key=key)
    return None


def task_headers(payload: bytes) -> Mapping[str, Any]:
    """Return the Celery headers in an event's payload, or an empty dict if it is not a task."""
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        headers = dict(json.loads(payload)["headers"])
        if {"task", "id"} <= headers.keys():
            return headers
    return {}


def is_schedule(headers: Mapping[str, Any]) -> bool:
    """Tell whether a task's headers plan its first run for some time."""
    return bool(headers.get("eta")) and not headers.get("retries")


def split_band(topic: str) -> tuple[str, int]:
    """Return the topic of the same queue's band 0, and the band of `topic`."""
    parts = _BAND.fullmatch(topic)
    return (parts[1], int(parts[2])) if parts else (topic, 0)


def event_id(task_id: object) -> str:
    """Return a task's id, or its hash if it is not a valid message id."""
    text = str(task_id)
    return text if text.isprintable() and 0 < len(text.encode()) <= _ID_BYTES else digest(text)


def digest(text: str) -> str:
    """Return the SHA-256 of any text, in hexadecimal."""
    return sha256(text.encode(errors="surrogatepass")).hexdigest()
