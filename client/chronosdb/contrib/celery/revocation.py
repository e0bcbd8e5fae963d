"""Revocation of tasks that wait in the database.

Celery tells only the running workers, which remember a revocation for three hours. So we also
cancel the task's event, and publish a marked copy that is due now. The worker that gets the copy
does not run it, but stores the state REVOKED, sends the signals and fails any chord.

That does not reach a task that a worker already has, one that has not been sent yet, such as a
chain's later step, or one whose event has another id. So each revocation is also written as a
*note* to a topic that the workers read.
"""

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Final

from kombu.serialization import loads

from chronosdb.client import Event, InvalidArgument, NotFound, Seams
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.internals import revocation_lasts_ms
from chronosdb.contrib.celery.revoked_copies import replace_waiting
from chronosdb.contrib.celery.runtime import new_lock, run_each
from chronosdb.contrib.celery.topics import ensure_topic, or_create
from chronosdb.contrib.task_identity import event_id

_WEEK_MS: Final = 7 * 24 * 3_600_000
_SETTINGS: Final = {"retention_ms": _WEEK_MS, "dedup_window_ms": _WEEK_MS}
_NOTES_MAX: Final = 200_000


def revoked_ids(envelope: Envelope) -> list[str]:
    """Return the event ids of the tasks that a control message revokes on all workers.

    The list is empty for any other message. Only pass a message that this process has encoded.
    """
    if not envelope.exchange.endswith(".pidbox") or "ticket" in envelope.headers:
        return []
    # Any serializer is safe here, because this process has just encoded the body.
    kind = envelope.content_type or ""
    encoding = envelope.content_encoding or ""
    command = loads(envelope.body, kind, encoding, force=True)
    if not isinstance(command, dict) or command.get("method") not in {"revoke", "terminate"}:
        return []
    if command.get("destination") or command.get("pattern"):
        return []
    ids = command["arguments"].get("task_id") or []
    return [event_id(one) for one in (ids if isinstance(ids, list | tuple | set) else [ids])]


class Revocations:
    """The revocations under one prefix."""

    def __init__(self, db: SyncClient, topic: str) -> None:
        self._db = db
        self._topic = topic
        #: By event id: when the task was last revoked, in epoch ms. The oldest come first.
        self._noted: dict[str, int] = {}
        #: Where the next `load` begins.
        self._token: bytes | None = None
        self._lock = new_lock()

    def note(self, ids: list[str]) -> None:
        """Have workers discard the tasks with these ids, including future ones."""
        notes = [Event(payload=name.encode()) for name in ids]
        or_create(
            partial(self._db.publish_many, self._topic, notes),
            partial(ensure_topic, self._db, self._topic, _SETTINGS),
        )

    def withdraw(self, topics: Iterable[str], ids: list[str]) -> None:
        """Replace the waiting tasks that have these ids with revoked copies."""
        run_each(partial(replace_waiting, self._db, ids=list(dict.fromkeys(ids))), list(topics))

    def load(self) -> None:
        """Read the new notes. A worker that is listening also hears of revocations by itself."""
        with self._lock:
            try:
                for note in self._db.replay(self._topic, token=self._token):
                    name = note.payload.decode(errors="replace")
                    self._token = note.token
                    self._noted[name] = max(self._noted.pop(name, 0), note.published_ts)
            except NotFound, InvalidArgument:  # The topic is missing, or was created anew.
                self._token = None
            for name in list(islice(self._noted, max(0, len(self._noted) - _NOTES_MAX))):
                del self._noted[name]

    def is_noted(self, envelope: Envelope, published_ms: int, delivered_ms: int) -> bool:
        """Tell whether a delivered task is revoked, according to the notes loaded so far.

        A task that was sent before its revocation always is. A later one is only if it is delivered
        while a worker would still remember the revocation. For a retry, it is enough to have been
        sent during that time.
        """
        if not self._noted or envelope.task_id is None:
            return False
        at_ms = self._noted.get(event_id(envelope.task_id), 0)
        seen_ms = published_ms if envelope.is_retry else delivered_ms
        return published_ms <= at_ms or _is_remembered(at_ms, seen_ms)

    def applied_to(self, envelope: Envelope) -> Envelope:
        """Return the envelope to store, which is changed only for a revoked task's distant retry.

        Such a retry could outlast the note of its revocation, so it is marked as revoked and made
        due now.
        """
        if not envelope.is_retry:
            return envelope
        now_ms = Seams().now_ms()
        if (envelope.due_ms or 0) < now_ms + _WEEK_MS // 2:
            return envelope
        self.load()
        if not _is_remembered(self._noted.get(event_id(envelope.task_id), 0), now_ms):
            return envelope
        return replace(envelope, revoked=True, headers=envelope.headers | {"eta": None})


def _is_remembered(revoked_ms: int, now_ms: int) -> bool:
    return now_ms < revoked_ms + revocation_lasts_ms()
