"""Replaces the revoked tasks that wait in one topic with marked copies; see `revocation.py`."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import Final

from chronosdb.client import Event, NotFound, Overloaded, StoredEvent
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import GROUP
from chronosdb.contrib.celery.runtime import run_each
from chronosdb.contrib.task_identity import digest

#: The states of a task that still needs revoking. "withdrawn" is among them, because an earlier
#: revocation may have stopped between withdrawing the event and publishing the copy.
_UNFINISHED: Final = {"waiting", "running", "retrying", "withdrawn"}
#: Looking for this many ids costs no more than asking whether a topic has any task.
_FEW: Final = 2


def replace_waiting(db: SyncClient, topic: str, ids: list[str]) -> None:
    """Replace the waiting tasks that have some ids."""
    with suppress(NotFound):  # The topic is gone, or has no group and so no backlog.
        # Count the pending tasks first: one that fires meanwhile then shows in the lag.
        if len(ids) <= _FEW or db.count_pending(topic) or db.group(topic, GROUP).lag:
            _replace(db, topic, _find(db, topic, ids))


def _find(db: SyncClient, topic: str, ids: list[str]) -> list[StoredEvent]:
    """Return the tasks that have some ids, unless they are revoked or precede a purge."""
    found = filter(None, db.get_many(topic, [(name, None) for name in ids]))
    tasks = [one for one in found if "send_id" in one.meta and not one.meta.get("revoked")]
    if not (fired := [one for one in tasks if one.state == "fired"]):
        return tasks
    waiting = [one for one in tasks if one.state != "fired"]
    try:
        reset_ms = max((one.since_ms for one in db.group(topic, GROUP).partitions), default=0)
    except NotFound:
        return waiting
    # A cancel succeeds for any event that a reset has skipped, even if its task had run.
    old = [one for one in fired if one.published_ts <= reset_ms]
    new = [one for one in fired if one.published_ts > reset_ms]
    return [*waiting, *new, *_unfinished(db, topic, old)]


def _replace(db: SyncClient, topic: str, tasks: list[StoredEvent]) -> None:
    outcomes = list(zip(tasks, _cancel(db, topic, tasks), strict=True))
    # Another group may have given up a task that Celery's workers have finished.
    doubtful = [task for task, outcome in outcomes if outcome == "partly_cancelled"]
    withdrawn = [task for task, outcome in outcomes if outcome == "cancelled"]
    if withdrawn := withdrawn + _unfinished(db, topic, doubtful):
        sends = digest(" ".join(sorted(str(task.meta["send_id"]) for task in withdrawn)))
        copies = list(map(_copy, withdrawn))
        db.publish_many(topic, copies, replace=True, idempotency_key=f"revoke {sends}")


def _cancel(db: SyncClient, topic: str, tasks: list[StoredEvent]) -> list[str]:
    """Cancel tasks' events, even if they have fired, and return the outcomes."""
    names = [(task.message_id, task.key) for task in tasks]
    try:
        return [one.outcome for one in db.cancel_many(topic, names, queued=True)] if names else []
    except Overloaded:  # After a failover, the leader cannot tell who holds some of the events.
        if len(tasks) == 1:
            return ["already_fired"]
        return [one for [one] in run_each(partial(_cancel, db, topic), [[one] for one in tasks])]


def _unfinished(db: SyncClient, topic: str, tasks: list[StoredEvent]) -> list[StoredEvent]:
    """Return those of some tasks that Celery's workers have not finished."""

    def is_unfinished(task: StoredEvent) -> bool:
        if (story := db.story(topic, task.message_id, key=task.key)) is None:
            return False
        outcome = story.of(GROUP)
        return story.event.state != "fired" or bool(outcome and outcome.state in _UNFINISHED)

    return list(compress(tasks, run_each(is_unfinished, tasks)))


def _copy(task: StoredEvent) -> Event:
    return Event(
        payload=replace(Envelope.decode(task.payload), revoked=True).encode(),
        message_id=task.message_id,
        key=task.key,
        meta={**task.meta, "revoked": True},
    )
