"""Stores a message as an event, and chooses that event's id.

A task's event has the task's id if possible, so that users and revocations can find it. But Celery
reuses an id for retries, and applications reuse ids too. `task_identity` says which waiting tasks,
called *rivals*, a new task replaces. Any other waiting task keeps its event id, and the new one
takes its second id or its send id.

`store_at_once` has the node make those checks as part of the publish. Only if another task is in the
way does `store` look at the ids one by one.
"""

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

#: How many times a send tries to take an id that concurrent sends are taking too.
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
    """Store a task under its own id in one request, with a guard in place of `store`'s look-ups.

    Return False if the guard has failed. Nothing was stored then, and `store` must be used.

    Raises:
        AuthError: the user may not change the topic, or read those of the `bands`.
    """
    identity = _identity(envelope, replaces_any=replaces_any)
    name = identity.first_id
    # An earlier attempt of this send may have stored the task under its send id.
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
    """Publish a message. Repeated calls with the same `send_id` store it only once.

    A scheduled task replaces its rivals in the topics `bands`.
    """
    if envelope.task_id is None:
        db.publish(topic, message_id=send_id, **_content(envelope, send_id))
        return
    identity = _identity(envelope, replaces_any=replaces_any)
    # Find the rivals before storing, so that two concurrent sends cannot cancel each other.
    rivals = identity.rivals(bands, partial(_pending, db))
    has_second = (topic, identity.second_id) in rivals
    name = _store_task(db, topic, envelope, send_id, identity, has_second=has_second)
    rivals.pop((topic, name), None)
    # Cancel the other rivals, unless this is a repeated send whose own event has been replaced
    # since its first attempt.
    if (
        rivals
        and (own := db.get(topic, name, key=identity.key)) is not None
        and own.state != "cancelled"
    ):
        for place, sender in rivals.items():
            _cancel(db, *place, identity.key, sender)


def blind_event(envelope: Envelope, send_id: str, *, replaces_any: bool) -> dict[str, Any]:
    """Return the arguments of a publish for a caller that cannot look up which ids are in use.

    The event gets the task's id only if that looks freshly generated. Otherwise a scheduled task
    gets its second id, and any other task its send id.
    """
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
    """Publish a task under the first id that it can take, and return that id.

    `has_second` means that a rival has the second id, so the task must replace it there.
    """
    content = _content(envelope, send_id)
    if not (envelope.is_retry or has_second):
        with suppress(Conflict):
            return db.publish(topic, message_id=identity.first_id, **content).message_id
    names = [] if has_second else [identity.first_id]
    if envelope.is_schedule:
        names.append(identity.second_id)
    # An earlier attempt of this send may have stored the task under its send id.
    if db.get(topic, send_id, key=identity.key) is None:
        for name in names:
            if _take_id(db, topic, name, content, identity if envelope.is_schedule else None):
                return name
        db.publish(topic, message_id=send_id, **content)
    return send_id


def _content(envelope: Envelope, send_id: str) -> dict[str, Any]:
    """Return the arguments of a message's publish, other than its topic and id."""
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
    """Cancel the event that the send `send_id` has stored under the id `name`.

    A concurrent send may have replaced it just before. The cancel has then hit that send's event,
    so publish it again.
    """
    db.cancel(topic, name, key=key)
    hit = db.get(topic, name, key=key)
    if hit is not None and hit.state == "cancelled" and hit.meta.get("send_id") != send_id:
        content = {"payload": hit.payload, "meta": hit.meta, "at": hit.schedule_ts, "key": hit.key}
        _replace(db, topic, hit, content)


def _replace(
    db: SyncClient, topic: str, earlier: StoredEvent, content: dict[str, Any]
) -> PublishResult:
    """Replace the event `earlier`, and return the result.

    If several senders try to replace the same event, only the first does, and all get its result.
    """
    key = f"after {earlier.offset}"
    return db.publish(
        topic, message_id=earlier.message_id, replace=True, idempotency_key=key, **content
    )


def _take_id(
    db: SyncClient, topic: str, name: str, content: dict[str, Any], schedule: Identity | None
) -> bool:
    """Store a task under the id `name`, and return whether that succeeded.

    It fails if a task that must stay is waiting under that id, or if concurrent sends keep taking
    the id first.
    """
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
    """Return the send id of the event that a publish result refers to.

    That event may have been replaced since, and is then read from the log by its offset.
    """
    stored = db.get(topic, result.message_id)
    if stored and (stored.partition, stored.offset) == (result.partition, result.offset):
        return stored.meta.get("send_id")
    found = db.replay(topic, partition=result.partition, start=result.offset, end=result.offset + 1)
    return next((event.meta.get("send_id") for event in list(found)), None)
