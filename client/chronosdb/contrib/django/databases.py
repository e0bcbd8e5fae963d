"""The project's SQL connections, as the back end and its worker use them."""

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
#: By connection: a *spare*, which only probes use, so that tasks without SQL need no new connections.
_spares: Final = WeakKeyDictionary[Any, Any]()
#: The life of a pool's spare. Any other has the project's CONN_MAX_AGE.
_SPARE_AGE_S: Final = 60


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
        if spare := _spare_for(connection):
            connection = spare
        must_close = spare is None and connection.connection is None
        try:
            with under_its_alias(connection):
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
        if connection.connection is None:
            continue
        _close_spare(connection)
        if not _is_kept(connection):
            with suppress(Error, TimeoutError):
                _probe(connection)
                _answered_until_s[connection] = now_s() + _ANSWER_S


def _is_kept(connection: Any) -> bool:
    """Tell whether the project reuses a database's connections."""
    return connection.settings_dict["CONN_MAX_AGE"] != 0 or bool(getattr(connection, "pool", None))


def _spare_for(connection: Any) -> Any:
    """Return the connection to probe while a persistent one or a pool is not open, or else None."""
    pool = getattr(connection, "pool", None)
    is_closed = getattr(pool, "closed", False) if pool else connection.connection is None
    if not (is_closed and _is_kept(connection)):
        _close_spare(connection)
        return None
    if (spare := _spares.get(connection)) is None:
        spare = _spares[connection] = unpooled(connection.alias)
        if pool:
            spare.settings_dict["CONN_MAX_AGE"] = _SPARE_AGE_S
    with suppress(Error):
        spare.close_if_unusable_or_obsolete()
    return spare


def _close_spare(connection: Any) -> None:
    if (spare := _spares.pop(connection, None)) is not None:
        with suppress(Error):
            spare.close()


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


@contextmanager
def under_its_alias(connection: Any) -> Iterator[None]:
    """Let receivers of `connection_created`, as in django.contrib.postgres, look a connection up."""
    usual = connections[connection.alias]
    connections[connection.alias] = connection
    try:
        yield
    finally:
        connections[connection.alias] = usual


def unpooled(alias: str) -> Any:
    """Return a new connection that takes no place in the database's pool."""
    connection = connections.create_connection(alias)
    options = {k: v for k, v in connection.settings_dict["OPTIONS"].items() if k != "pool"}
    connection.settings_dict = connection.settings_dict | {"OPTIONS": options}
    return connection
