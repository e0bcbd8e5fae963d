"""Which event a message becomes.

A task's event has the task's id where it can, so that users and revocations find it. But Celery reuses
an id for retries, and applications reuse ids too. Only a new schedule of the same task replaces a
waiting one. Any other task leaves it the id, and takes another.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, Final

from chronosdb.client import Conflict, PublishResult, StoredEvent
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import event_id, is_uuid

#: How often a send competes with others for an id.
_TRIES: Final = 3


def store(db: SyncClient, topic: str, envelope: Envelope, send_id: str) -> None:
    """Publish a message, once however often this is called with the same `send_id`."""
    publish = partial(db.publish, topic, **_content(envelope, send_id))
    if envelope.task_id is None:
        publish(message_id=send_id)
        return
    name = event_id(envelope.task_id)
    if not envelope.is_retry:
        with suppress(Conflict):
            publish(message_id=name)
            return
    names = [name]
    if envelope.is_schedule:
        second = db.get(topic, _second_id(envelope))
        is_used = second is not None and second.state == "pending"
        names = [_second_id(envelope)] if is_used else [name, _second_id(envelope)]
    # An earlier attempt of this send may have found the ids taken.
    if db.get(topic, send_id) is None and not any(
        _take_id(db, topic, one, envelope, send_id) for one in names
    ):
        publish(message_id=send_id)


def blind_event(envelope: Envelope, send_id: str) -> dict[str, Any]:
    """Return the arguments of a publish that cannot look at the topic first."""
    content = _content(envelope, send_id)
    if is_uuid(envelope.task_id) and not (envelope.is_retry or envelope.headers.get("parent_id")):
        return {**content, "message_id": envelope.task_id}
    if envelope.is_schedule:
        return {**content, "message_id": _second_id(envelope), "replace": True}
    return {**content, "message_id": send_id}


def _content(envelope: Envelope, send_id: str) -> dict[str, Any]:
    if envelope.task_id is None:
        return {"payload": envelope.encode()}
    # The header makes equal messages differ, so that only a repeated send is a duplicate.
    meta = {"task": str(envelope.headers["task"]), "send_id": send_id}
    return {"payload": envelope.encode(), "meta": meta, "at": envelope.due_ms}


def _second_id(envelope: Envelope) -> str:
    return event_id(f"{envelope.task_id}/{envelope.headers['task']}")


def _take_id(db: SyncClient, topic: str, name: str, envelope: Envelope, send_id: str) -> bool:
    """Store a task under an id. Return False if a task that must stay is waiting under it."""
    publish = partial(db.publish, topic, message_id=name, **_content(envelope, send_id))
    for _ in range(_TRIES):
        earlier = db.get(topic, name)
        with suppress(Conflict):
            if earlier is None:
                publish()
                return True
            if earlier.meta.get("send_id") == send_id:
                return True
            if earlier.state == "pending" and not _reschedules(envelope, earlier):
                return False
            # Of the senders that saw this event, only the first replaces it. All get its result.
            result = publish(replace=True, idempotency_key=f"after {earlier.offset}")
            if _sender(db, topic, result) == send_id:
                return True
    return False


def _sender(db: SyncClient, topic: str, result: PublishResult) -> object:
    """Return the send id of the event that a publish has named. It may have been replaced since."""
    stored = db.get(topic, result.message_id)
    if stored is not None and stored.offset == result.offset:
        return stored.meta.get("send_id")
    found = db.replay(topic, partition=result.partition, start=result.offset, end=result.offset + 1)
    return next((event.meta.get("send_id") for event in list(found)), None)


def _reschedules(envelope: Envelope, earlier: StoredEvent) -> bool:
    try:
        waiting = Envelope.decode(earlier.payload)
    except ValueError:
        return False
    is_same_task = waiting.headers.get("task") == envelope.headers["task"]
    return is_same_task and envelope.is_schedule and waiting.is_schedule
