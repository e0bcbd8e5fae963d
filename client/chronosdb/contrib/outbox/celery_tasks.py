"""Relays the Celery tasks that `through_outbox` has written.

Their writer could not see which event ids are in use. So the relay looks them up, chooses each
task's id, and replaces or cancels the tasks that it supersedes.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from chronosdb.client import AuthError, Event, NotFound, StoredEvent, Transaction
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.outbox.creation import asks_for_group, changed, without_header
from chronosdb.contrib.task_identity import (
    REPLACES_ANY,
    Bands,
    Identity,
    is_schedule,
    task_headers,
)

#: The most event ids that are remembered from committed transactions: ten full batches.
_RECENT_MAX: Final = 10_000


class CeleryTasks:
    """Adds tasks to a relay's transactions, by the rule of `task_identity`."""

    def __init__(self, db: SyncClient) -> None:
        self._db = db
        self._bands = Bands(db)
        #: Outlines of the tasks that a look-up may not find yet, by (topic, event id) and then by
        #: key. `_open` has those of the open transaction. `_recent` has those of the last committed
        #: ones, whose effects may not have reached their topics.
        self._open: dict[tuple[str, str], dict[bytes | None, Event]] = {}
        self._recent: dict[tuple[str, str], dict[bytes | None, Event]] = {}
        #: The results of this transaction's look-ups, by topic, event id and key.
        self._stored: dict[tuple[str, str, bytes | None], StoredEvent | None] = {}

    def begin(self, events: Iterable[tuple[str, Event]]) -> None:
        """Start a transaction, and look up together all the ids that its tasks may need."""
        self._open = {}
        self._stored = {}
        wanted: defaultdict[str, set[tuple[str, bytes | None]]] = defaultdict(set)
        for topic, event in events:
            if not (headers := _task_headers(event)):
                continue
            identity = _identity(event, headers)
            if event.message_id == identity.first_id:
                wanted[topic].add((identity.first_id, event.key))
            for band in self._bands.beside(topic) if is_schedule(headers) else ():
                for name in (identity.first_id, identity.second_id):
                    wanted[band].add((name, event.key))
        for topic, names in wanted.items():
            self._read(topic, list(names))

    def _read(self, topic: str, names: Sequence[tuple[str, bytes | None]]) -> None:
        """Look up the events that hold some ids, in the partitions to which their keys lead."""
        found: Sequence[StoredEvent | None] = [None] * len(names)
        with suppress(NotFound, AuthError):
            found = self._db.get_many(topic, names, home_only=True)
        self._stored.update({(topic, *one): at for one, at in zip(names, found, strict=True)})

    def committed(self) -> None:
        """Record that the transaction has taken effect."""
        for place, by_key in self._open.items():
            self._recent.setdefault(place, {}).update(by_key)
        for place in list(islice(self._recent, max(0, len(self._recent) - _RECENT_MAX))):
            del self._recent[place]

    def add(self, tx: Transaction, topic: str, event: Event, sent_ms: int) -> bool:
        """If an event is a Celery task, add its publish to `tx` and return True.

        The task replaces those that were waiting at `sent_ms`, even if they are overdue by now.
        """
        if not (headers := _task_headers(event)):
            return False
        identity = _identity(event, headers)
        name = str(event.message_id)
        if is_schedule(headers):
            rivals = identity.rivals(self._bands.beside(topic), self._waiting)
            if (topic, identity.first_id) in rivals:
                name = identity.first_id
            elif name == identity.first_id and self._is_taken(topic, name, event.key):
                name = identity.second_id
            for place in sorted(rivals.keys() - {(topic, name)}):
                tx.cancel(*place, key=event.key)
            replace = name == identity.second_id or (topic, name) in rivals
        else:
            if name == identity.first_id and self._is_taken(topic, name, event.key):
                name = str(event.meta["send_id"])
            replace = False
        task = changed(without_header(event), message_id=name)
        tx.publish_many(topic, [task], replace=replace, called_ts=sent_ms)
        outline = {key: headers.get(key) for key in ("task", "id", "eta", "retries")}
        payload = json.dumps({"headers": outline}).encode()
        self._open.setdefault((topic, name), {})[event.key] = Event(payload=payload, key=event.key)
        return True

    def _look_up(self, topic: str, name: str, key: bytes | None) -> StoredEvent | None:
        if (topic, name, key) not in self._stored:
            self._read(topic, [(name, key)])
        return self._stored[topic, name, key]

    def _is_taken(self, topic: str, name: str, key: bytes | None) -> bool:
        """Tell whether an event id is in use where a task with `key` goes, or is about to be."""
        place = topic, name
        return place in self._open or place in self._recent or bool(self._look_up(*place, key))

    def _waiting(self, topic: str, name: str, key: bytes | None) -> Event | StoredEvent | None:
        """Return the task that waits under an id, even if it has not reached its topic.

        A stored one may have another key. A remembered task of that id has then arrived and ended.
        """
        place = topic, name
        found = self._open.get(place, {}).get(key) or self._look_up(*place, key)
        if found is None:
            return self._recent.get(place, {}).get(key)
        return None if isinstance(found, StoredEvent) and found.state != "pending" else found


def _task_headers(event: Event) -> Mapping[str, Any]:
    """Return the Celery headers of a row's event; empty if it is not from `through_outbox`."""
    is_task = asks_for_group(event, "celery") and "send_id" in event.meta
    return task_headers(event.payload) if is_task else {}


def _identity(event: Event, headers: Mapping[str, Any]) -> Identity:
    task = None if event.meta.get(REPLACES_ANY) else str(headers["task"])
    return Identity(headers["id"], task, event.key)
