"""The project's SQL connections, as the back end and its worker use them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.db import Error, close_old_connections, connections, reset_queries

from chronosdb.contrib.outbox.deadline import Deadline
from chronosdb.contrib.outbox.runtime import now_s

#: How long an answer counts for the thread's next task. Any task starts some time after its probe.
_ANSWER_S: Final = 0.05
#: By connection: until when the answer to `probe_ahead` counts.
_answered_until_s: Final = WeakKeyDictionary[Any, float]()


def is_in_transaction() -> bool:
    """Tell whether this thread has a transaction on any database. This opens no connection."""
    return any(
        one.in_atomic_block or (one.connection is not None and not one.autocommit)
        for one in connections.all(initialized_only=True)
    )


@contextmanager
def fresh_connections() -> Iterator[None]:
    """Treat this thread's SQL connections as Django does around a request."""
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


def why_unreachable(aliases: Iterable[str]) -> str | None:
    """Try this thread's connections to some databases. Close the first that fails, and say why.

    This leaves no connection or pool open that was closed, because a task's forks would share it.
    """
    for alias in aliases:
        connection = connections[alias]
        if _answered_until_s.pop(connection, 0) > now_s() and connection.connection is None:
            continue
        if getattr(getattr(connection, "pool", None), "closed", False):
            connection = unpooled(alias)
        must_close = connection.connection is None
        try:
            _probe(connection)
        except (Error, TimeoutError) as error:
            must_close = True
            return f"the database {alias!r} does not answer: {error}"
        finally:
            if must_close:
                with suppress(Error):
                    connection.close()
    return None


def probe_ahead(aliases: Iterable[str]) -> None:
    """Try the connections that end with a task, so that a busy thread opens none just for a probe."""
    for alias in aliases:
        connection = connections[alias]
        is_kept = connection.settings_dict["CONN_MAX_AGE"] != 0 or getattr(connection, "pool", None)
        if connection.connection is not None and not is_kept:
            with suppress(Error, TimeoutError):
                _probe(connection)
                _answered_until_s[connection] = now_s() + _ANSWER_S


def _probe(connection: Any) -> None:
    """Send `SELECT 1`, with a deadline if the connection may have gone silent since its last use."""
    if connection.vendor == "postgresql" and (
        connection.connection or getattr(connection, "pool", None)
    ):
        with Deadline().guarding(connection) as sql:
            sql("SELECT 1")
    else:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1" + connection.features.bare_select_suffix)


def unpooled(alias: str) -> Any:
    """Return a new connection that takes no place in the database's pool."""
    connection = connections.create_connection(alias)
    options = {k: v for k, v in connection.settings_dict["OPTIONS"].items() if k != "pool"}
    connection.settings_dict = connection.settings_dict | {"OPTIONS": options}
    return connection
