"""The functions that an application calls inside its SQL transaction."""

from typing import Any, Literal

from chronosdb.client import Event, InvalidArgument, check_reuse, prepare_event
from chronosdb.contrib.outbox.jobs import PUBLISH_JOB, job_token
from chronosdb.contrib.outbox.sql import adapt, is_offline
from chronosdb.contrib.outbox.table import UNTIL_STARTED, Table, Verb, schema


def create_table(connection: Any) -> None:
    """Create the table `chronos_outbox` unless it exists, as a migration would. Does not commit.

    In Alembic, pass `op.get_bind()`, which also works with `upgrade --sql`.
    """
    if is_offline(connection):
        for statement in schema(connection.dialect.name):
            connection.execute(statement)
    else:
        Table(adapt(connection)).create()


def publish(
    connection: object,
    topic: str,
    payload: bytes | str | None = None,
    *,
    replace: bool = False,
    max_wait: object = None,
    if_pending: Literal["keep"] | None = None,
    until: Literal["due", "started"] | None = None,
    **options: Any,
) -> str:
    """Publish an event if the connection's transaction commits, and return its message id.

    Args:
        connection: A SQLAlchemy session or connection, or a connection of psycopg, Django or
            sqlite3. The database is PostgreSQL or SQLite.
        topic: The topic. If it does not exist when the row is relayed, the row is parked.
        payload: The event's body.
        replace: As for `Client.publish`.
        max_wait: As for `Client.publish`. It counts from when the row is relayed.
        if_pending: As for `Client.publish`.
        until: As for `Client.publish`.
        **options: `json`, `message_id`, `key`, `meta`, `at`, `after`, `expires_at` and
            `expires_after`, as for `Client.publish`. A delay counts from this call.

    Raises:
        TypeError, InvalidArgument: an argument is invalid. The transaction is unharmed.
    """
    verb = _verb(replace, max_wait, if_pending, until, options.get("message_id"))
    return str(_insert(connection, verb, topic, payload, **options)[0].message_id)


def send_job(
    connection: object,
    topic: str,
    payload: bytes,
    *,
    replace: bool = False,
    max_wait: object = None,
    if_pending: Literal["keep"] | None = None,
    until: Literal["due", "started"] | None = None,
    **options: Any,
) -> tuple[str, bytes]:
    """Do as `publish` for `Task.send_in`, and return the job's id and its token."""
    verb = _verb(replace, max_wait, if_pending, until, options.get("message_id"))
    verb = PUBLISH_JOB if verb == "publish" else verb
    event, created_ms = _insert(connection, verb, topic, payload, **options)
    return str(event.message_id), job_token(event, created_ms)


def _verb(
    replace: bool, max_wait: object, if_pending: str | None, until: str | None, message_id: object
) -> Verb:
    reuse = check_reuse(replace, max_wait, if_pending, until)
    if reuse and message_id is None:
        raise reuse.missing_id()
    verb: Verb = "replace" if replace else if_pending or "publish"
    if reuse and reuse.max_wait_ms:
        verb += f" {reuse.max_wait_ms}ms"
    return verb + UNTIL_STARTED if until == "started" else verb


def publish_unrouted(
    connection: object, topic: str, payload: str, *, replace: bool = False, **options: Any
) -> None:
    """Add a Celery task that the relay must route; see `celery/exchange_rows.py`."""
    _insert(connection, "route replace" if replace else "route", topic, payload, **options)


def cancel(connection: object, topic: str, message_id: object, *, key: object = None) -> None:
    """Cancel a pending event if the transaction commits. It may have fired by then."""
    _change(connection, "cancel", topic, message_id, key=key)


def reschedule(
    connection: object,
    topic: str,
    message_id: object,
    *,
    at: object = None,
    after: object = None,
    key: object = None,
) -> None:
    """Move a pending event if the transaction commits; see `Client.reschedule`."""
    _change(connection, "reschedule", topic, message_id, key=key, at=at, after=after)


def _change(connection: object, verb: Verb, topic: str, message_id: object, **options: Any) -> None:
    if message_id is None:
        raise InvalidArgument(f"{verb} needs the message_id of the event")
    _insert(connection, verb, topic, b"", message_id=message_id, **options)


def _insert(
    connection: object, verb: Verb, topic: str, payload: bytes | str | None, **options: Any
) -> tuple[Event, int]:
    """Add a row, and return its event and its `created_ms`."""
    table = Table(adapt(connection))
    event = prepare_event(topic, payload, **options)
    assert event.message_id is not None
    if "\0" in event.message_id:
        raise InvalidArgument("a message_id in the outbox cannot contain NUL, which SQL text lacks")
    return event, table.insert(verb, topic, event)
