"""Revocation of tasks that wait in the database.

Celery only tells the running workers, which remember a revocation for three hours. So the task's
event is cancelled as well, and a marked copy that is due now takes its place. The worker that gets
the copy does not run it, but stores the state REVOKED, sends the signals and fails any chord.

An event that some worker has had cannot be cancelled, and returns if that worker stops. Its
revocation is noted in a topic that workers read when they start.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from kombu.serialization import loads

from chronosdb.client import NotFound, Overloaded
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import GROUP, event_id
from chronosdb.contrib.celery.topics import ensure_topic, or_create

_WEEK_MS: Final = 7 * 24 * 3_600_000
_SETTINGS: Final = {"retention_ms": _WEEK_MS, "dedup_window_ms": _WEEK_MS}
_NOTES_MAX: Final = 200_000
#: An earlier revocation may have stopped between withdrawing the event and publishing the copy.
_UNFINISHED: Final = {"waiting", "running", "retrying", "withdrawn"}


def revoked_ids(envelope: Envelope) -> list[str]:
    """Return the event ids of the tasks that a message of this process revokes on all workers."""
    if not envelope.exchange.endswith(".pidbox") or "ticket" in envelope.headers:
        return []
    # Any serializer is safe here, because this process has just encoded the body.
    kind, encoding = envelope.content_type or "", envelope.content_encoding or ""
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
        #: The send ids in the notes, when they were last loaded.
        self._noted: frozenset[str] = frozenset()

    def revoke(self, topics: Iterable[str], ids: list[str]) -> None:
        """Revoke the unfinished tasks that have these ids."""
        for topic in topics:
            with suppress(NotFound):  # The topic is gone, or has no group and so no backlog.
                # A task can move only from the first of these counts to the second.
                if (
                    len(ids) <= 2
                    or self._db.count_pending(topic)
                    or self._db.group(topic, GROUP).lag
                ):
                    for name in ids:
                        self._revoke(topic, name)

    def load(self) -> None:
        """Read the notes. A worker that is listening by now hears of later ones by itself."""
        with suppress(NotFound):
            names = (event.message_id for event in self._db.replay(self._topic))
            self._noted = frozenset(deque(names, _NOTES_MAX))

    def is_noted(self, event: SyncDelivery) -> bool:
        """Tell whether a task was revoked before the last `load`."""
        return bool(self._noted) and event.meta.get("send_id") in self._noted

    def _revoke(self, topic: str, name: str) -> None:
        story = self._db.story(topic, name)
        if story is None or "send_id" not in (meta := story.event.meta) or meta.get("revoked"):
            return
        outcome, send_id = story.of(GROUP), str(meta["send_id"])
        if story.event.state == "fired" and (outcome is None or outcome.state not in _UNFINISHED):
            return
        if self._withdraw(topic, name):
            self._db.publish(
                topic,
                replace(Envelope.decode(story.event.payload), revoked=True).encode(),
                message_id=name,
                meta={**meta, "revoked": True},
                replace=True,
                idempotency_key=f"revoke {send_id}",
            )
        else:
            or_create(
                partial(self._db.publish, self._topic, name, message_id=send_id),
                partial(ensure_topic, self._db, self._topic, _SETTINGS),
            )

    def _withdraw(self, topic: str, name: str) -> bool:
        try:
            return self._db.cancel(topic, name, queued=True).outcome.endswith("cancelled")
        except Overloaded:  # After a failover, the leader cannot tell who holds the event.
            return False
