"""Keeps a stopped task from coming back as its own retry (guarantee I36).

Celery's retry is a new message, which the node cannot tell from any other. It is often sent by a
child process that has no lease, and so has not heard of the stop. So a task carries the place of its
event, and the process that sends its retry first asks the node about that event.

Only a task with `acks_late` can be stopped. The event of any other has ended before the task starts.
"""

from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from chronosdb.client import ChronosError, Conflict, StoredEvent
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.contrib.celery.continuation import retried_request
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import GROUP

#: The property of a received message that holds its `_Origin`, as a list. Celery passes it on to the task.
_ORIGIN: Final = "chronosdb_origin"
#: A worker's requests, by task id. Its main process sends the retry of a task whose child has died.
_requests: Final[WeakValueDictionary[str, Any]] = WeakValueDictionary()


class _Origin(NamedTuple):
    """Where a task's event is stored."""

    topic: str
    message_id: str
    key_hex: str
    partition: int
    offset: int

    def is_of(self, event: StoredEvent) -> bool:
        return (event.partition, event.offset) == (self.partition, self.offset)


def note_origin(request: Any, topic: str, event: SyncDelivery) -> None:
    """Record from which event a worker has received a task."""
    origin = [topic, event.message_id, (event.key or b"").hex(), event.partition, event.offset]
    request.message.properties[_ORIGIN] = origin
    _requests[request.id] = request


def check_retry(db: SyncClient, envelope: Envelope) -> None:
    """Raise Conflict if a message is the retry of a stopped task. Celery then rejects that task."""
    request = retried_request()
    if request is None and envelope.is_retry:
        request = getattr(_requests.get(envelope.task_id), "message", None)
    if request is None or _ORIGIN not in (request.properties or ()):
        return
    origin = _Origin(*request.properties[_ORIGIN])
    try:
        is_stopped = _is_stopped(db, origin)
    except ChronosError as error:
        if error.retryable:
            raise
        return  # The topic is gone, the node cannot stop jobs, or this user may not read.
    if is_stopped:
        raise Conflict(f"task {origin.message_id!r} was stopped, so its retry is not sent")


def _is_stopped(db: SyncClient, origin: _Origin) -> bool:
    story = db.story(origin.topic, origin.message_id, key=bytes.fromhex(origin.key_hex) or None)
    if story is not None and origin.is_of(story.event):
        outcome = story.of(GROUP)
    else:  # A later task has taken the id.
        running = db.group_events(origin.topic, GROUP, state="running")
        outcome = next((one.outcome for one in running if origin.is_of(one.event)), None)
    return outcome is not None and outcome.stop_ts is not None
