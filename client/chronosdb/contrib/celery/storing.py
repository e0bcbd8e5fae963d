"""Which event a message becomes.

A task's event has the task's id where it can, so that users and revocations find it. But Celery reuses
an id for retries, and applications reuse ids too. `task_identity` says which waiting task a new one
replaces. Any other task leaves it the id, and takes another.

`store_at_once` has the node make those checks as part of the publish. Only if another task is in the
way, or the node is too old for that, does `store` look at the ids one by one.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any, Final

from chronosdb.client import Conflict, Guard, PublishResult, StoredEvent
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import is_uuid
from chronosdb.contrib.task_identity import REPLACES_ANY, SCHEDULE, Identity, look_up

#: How often a send competes with others for an id.
_TRIES: Final = 3


def store_at_once(
    db: SyncClient,
    topic: str,
    envelope: Envelope,
    send_id: str,
    *,
    bands: Sequence[str],
    replaces_any: bool,
) -> bool:
    """Do what `store` does for a task in one request. Return False if that has stored nothing.

    Raises:
        AuthError: the user may not change the topic, or read those of the `bands`.
    """
    identity = _identity(envelope, replaces_any=replaces_any)
    name = identity.first_id
    # An earlier attempt of this send may have found the ids taken.
    absent = {(topic, send_id), *product(bands, (name, identity.second_id))}
    absent.discard((topic, name))
    guard = Guard(identity.rival_headers if envelope.is_schedule else None, sorted(absent))
    try:
        db.publish(
            topic,
            message_id=name,
            replace=True,
            idempotency_key=send_id,
            guard=guard,
            **_content(envelope, send_id),
        )
    except Conflict:
        return False
    return True


def store(
    db: SyncClient,
    topic: str,
    envelope: Envelope,
    send_id: str,
    *,
    bands: Sequence[str] = (),
    replaces_any: bool = False,
) -> None:
    """Publish a message, once however often this is called with the same `send_id`.

    It replaces the schedules that it must in the topics `bands`.
    """
    if envelope.task_id is None:
        db.publish(topic, message_id=send_id, **_content(envelope, send_id))
        return
    identity = _identity(envelope, replaces_any=replaces_any)
    # Looking first keeps two concurrent sends from cancelling each other.
    rivals = identity.rivals(bands, partial(_pending, db))
    has_second = (topic, identity.second_id) in rivals
    name = _store_task(db, topic, envelope, send_id, identity, has_second=has_second)
    rivals.pop((topic, name), None)
    # A repeated send may have been replaced since its first attempt.
    if (
        rivals
        and (own := db.get(topic, name, key=identity.key)) is not None
        and own.state != "cancelled"
    ):
        for place, sender in rivals.items():
            _cancel(db, *place, identity.key, sender)


def blind_event(envelope: Envelope, send_id: str, *, replaces_any: bool) -> dict[str, Any]:
    """Return the arguments of a publish that cannot look at the topic first."""
    content = _content(envelope, send_id)
    if replaces_any:
        content["meta"][REPLACES_ANY] = True
    if is_uuid(envelope.task_id) and not (envelope.is_retry or envelope.headers.get("parent_id")):
        return {**content, "message_id": envelope.task_id}
    if envelope.is_schedule:
        identity = _identity(envelope, replaces_any=replaces_any)
        return {**content, "message_id": identity.second_id, "replace": True}
    return {**content, "message_id": send_id}


def _store_task(
    db: SyncClient,
    topic: str,
    envelope: Envelope,
    send_id: str,
    identity: Identity,
    *,
    has_second: bool,
) -> str:
    """Publish a task, and return its event's id. `has_second` tells that a rival has the second id."""
    content = _content(envelope, send_id)
    if not (envelope.is_retry or has_second):
        with suppress(Conflict):
            return db.publish(topic, message_id=identity.first_id, **content).message_id
    names = [] if has_second else [identity.first_id]
    if envelope.is_schedule:
        names.append(identity.second_id)
    # An earlier attempt of this send may have found the ids taken.
    if db.get(topic, send_id, key=identity.key) is None:
        for name in names:
            if _take_id(db, topic, name, content, identity if envelope.is_schedule else None):
                return name
        db.publish(topic, message_id=send_id, **content)
    return send_id


def _content(envelope: Envelope, send_id: str) -> dict[str, Any]:
    if envelope.task_id is None:
        return {"payload": envelope.encode()}
    # The header makes equal messages differ, so that only a repeated send is a duplicate.
    meta: dict[str, object] = {"task": str(envelope.headers["task"]), "send_id": send_id}
    if envelope.is_schedule:
        meta[SCHEDULE] = True
    return {"payload": envelope.encode(), "meta": meta, "at": envelope.due_ms, "key": envelope.key}


def _identity(envelope: Envelope, *, replaces_any: bool) -> Identity:
    task = None if replaces_any else str(envelope.headers["task"])
    return Identity(envelope.task_id, task, envelope.key)


def _pending(db: SyncClient, topic: str, name: str, key: bytes | None) -> StoredEvent | None:
    event = look_up(db, topic, name, key)
    return event if event is not None and event.state == "pending" else None


def _cancel(db: SyncClient, topic: str, name: str, key: bytes | None, send_id: object) -> None:
    """Cancel the event of one send. If a concurrent send has just replaced it, put that one back."""
    db.cancel(topic, name, key=key)
    hit = db.get(topic, name, key=key)
    if hit is not None and hit.state == "cancelled" and hit.meta.get("send_id") != send_id:
        content = {"payload": hit.payload, "meta": hit.meta, "at": hit.schedule_ts, "key": hit.key}
        _replace(db, topic, hit, content)


def _replace(
    db: SyncClient, topic: str, earlier: StoredEvent, content: dict[str, Any]
) -> PublishResult:
    """Replace an event. Of the senders that saw it, only the first does, and all get its result."""
    key = f"after {earlier.offset}"
    return db.publish(
        topic, message_id=earlier.message_id, replace=True, idempotency_key=key, **content
    )


def _take_id(
    db: SyncClient, topic: str, name: str, content: dict[str, Any], schedule: Identity | None
) -> bool:
    """Store a task under an id. Return False if a task that must stay is waiting under it."""
    send_id = content["meta"]["send_id"]
    for _ in range(_TRIES):
        earlier = db.get(topic, name, key=content["key"])
        with suppress(Conflict):
            if earlier is None:
                db.publish(topic, message_id=name, **content)
                return True
            if earlier.meta.get("send_id") == send_id:
                return True
            if earlier.state == "pending" and not (schedule and schedule.replaces(earlier)):
                return False
            result = _replace(db, topic, earlier, content)
            if _sender(db, topic, result) == send_id:
                return True
    return False


def _sender(db: SyncClient, topic: str, result: PublishResult) -> object:
    """Return the send id of the event that a publish has named. It may have been replaced since."""
    stored = db.get(topic, result.message_id)
    if stored and (stored.partition, stored.offset) == (result.partition, result.offset):
        return stored.meta.get("send_id")
    found = db.replay(topic, partition=result.partition, start=result.offset, end=result.offset + 1)
    return next((event.meta.get("send_id") for event in list(found)), None)
