"""One way to run a statement on the connections of SQLAlchemy, psycopg, Django and sqlite3.

Connections are recognized by their attributes, so that none of these libraries is imported.
"""

import inspect
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias, cast

Rows: TypeAlias = Sequence[Sequence[Any]]

DIALECTS: Final = ("postgresql", "sqlite")
#: The placeholder of parameter number {0}, by DB-API `paramstyle`.
_PLACEHOLDERS: Final = {"qmark": "?", "format": "%s", "pyformat": "%s", "numeric_dollar": "${0}"}


@dataclass(frozen=True, slots=True)
class Sql:
    """A connection to PostgreSQL or SQLite."""

    dialect: str
    _paramstyle: str
    execute: Callable[[str, tuple[object, ...]], Rows]
    #: How the users of this kind of connection create the outbox.
    creator: str = "`chronos outbox init` or `outbox.create_table`"

    def __call__(self, statement: str, *values: object) -> Rows:
        """Run a statement with a `?` for each value, and return its rows."""
        first, *rest = statement.split("?")
        mark = _PLACEHOLDERS[self._paramstyle]
        text = first + "".join(mark.format(n) + part for n, part in enumerate(rest, 1))
        return self.execute(text, values)

    @contextmanager
    def needing_table(self) -> Iterator[None]:
        """Add the remedy to the error of a statement that has not found the outbox."""
        try:
            yield
        except Exception as error:
            if "no such table" in str(error) or '"chronos_outbox" does not exist' in str(error):
                error.add_note(f"Create it with {self.creator}.")
            raise


def adapt(connection: Any) -> Sql:
    """Wrap an application's connection.

    Raises:
        TypeError: it is asynchronous, of an unknown kind, or for another database.
    """
    sql = connection if isinstance(connection, Sql) else _recognize(connection)
    check_dialect(sql.dialect)
    return sql


def check_dialect(name: str) -> None:
    """Raise TypeError unless the outbox supports a kind of database."""
    if name not in DIALECTS:
        raise TypeError(f"the outbox supports PostgreSQL and SQLite, not {name}")


def is_offline(connection: object) -> bool:
    """Tell whether a connection only prints its statements, as under `alembic upgrade --sql`."""
    return type(connection).__name__ == "MockConnection"


def is_async(connection: object) -> bool:
    """Tell whether a connection's or a session's methods must be awaited."""
    return inspect.iscoroutinefunction(getattr(connection, "commit", None))


async def write_async[T](connection: Any, write: Callable[[Any], T]) -> T:
    """Run a function of a blocking connection on an async one. It must not read any rows."""
    if hasattr(connection, "registry") and callable(connection):  # An `async_scoped_session`
        connection = connection()
    if hasattr(connection, "run_sync"):  # SQLAlchemy
        return cast("T", await connection.run_sync(write))
    if not _is_psycopg(connection):
        raise TypeError(
            "the outbox needs an async session or connection of SQLAlchemy or psycopg, not"
            f" {type(connection).__name__}"
        )
    statements: list[tuple[str, tuple[object, ...]]] = []

    def note(statement: str, values: tuple[object, ...]) -> Rows:
        statements.append((statement, values))
        return []

    result = write(sql := Sql("postgresql", "format", note))
    with sql.needing_table():
        async with connection.cursor() as cursor:
            for statement, values in statements:
                await cursor.execute(statement, values)
    return result


def _is_psycopg(connection: object) -> bool:
    return hasattr(getattr(connection, "info", None), "backend_pid")  # Both 2 and 3 have it.


def _recognize(connection: Any) -> Sql:
    """Wrap a connection by its kind, or raise TypeError if it is async or of an unknown kind."""
    if is_async(connection):
        raise TypeError(
            "the outbox needs a blocking connection; with SQLAlchemy's asyncio extension, use"
            " `await session.run_sync(outbox.publish, topic, ...)`"
        )
    if isinstance(connection, sqlite3.Connection):
        return Sql("sqlite", "qmark", partial(_with_cursor, connection))
    if hasattr(connection, "vendor"):  # Django
        creator = "`manage.py migrate` if TASKS uses the outbox, or `chronos outbox init`"
        return Sql(connection.vendor, "format", partial(_with_cursor, connection), creator)
    if _is_psycopg(connection):
        return Sql("postgresql", "format", partial(_with_cursor, connection))
    if hasattr(connection, "get_bind"):  # A SQLAlchemy session
        connection = connection.connection()
    if hasattr(connection, "exec_driver_sql"):
        dialect = connection.dialect
        return Sql(dialect.name, dialect.paramstyle, partial(_with_sqlalchemy, connection))
    raise TypeError(
        "the outbox needs the connection that holds your transaction: a SQLAlchemy Session or"
        f" Connection, or a connection of psycopg, Django or sqlite3, not {type(connection).__name__}"
    )


def _with_cursor(connection: Any, statement: str, values: tuple[object, ...]) -> Rows:
    with closing(connection.cursor()) as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else []


def _with_sqlalchemy(connection: Any, statement: str, values: tuple[object, ...]) -> Rows:
    result = connection.exec_driver_sql(statement, values)
    return result.all() if result.returns_rows else []
