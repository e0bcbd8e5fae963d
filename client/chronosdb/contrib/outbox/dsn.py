"""The connections that `chronos outbox` opens itself."""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any, Final

from chronosdb.client import InvalidArgument
from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.outbox.table import Table

#: SQLAlchemy's URLs may name a driver after the scheme.
_URL: Final = re.compile(r"(?P<scheme>\w+)(?:\+\w+)?://(?P<rest>.*)", re.DOTALL)
#: Used unless the DSN sets them. With these, a dead server is noticed within half a minute.
LIBPQ_DEFAULTS: Final = {
    "connect_timeout": 10,
    "keepalives_idle": 15,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 30_000,
    "fallback_application_name": "chronos outbox",
}
_USAGE: Final = (
    "--dsn must be postgresql://USER@HOST/DATABASE, libpq's KEY=VALUE, or sqlite:///PATH"
)


class SqlError(Exception):
    """The SQL database cannot be reached, or has refused a statement."""


@contextmanager
def open_table(dsn: str) -> Iterator[Table]:
    """Open the outbox of a database; see `connect`."""
    with connect(dsn) as connection:
        yield Table(adapt(connection))


def connect(dsn: str) -> AbstractContextManager[object]:
    """Connect in autocommit mode. No error repeats the DSN, which may hold a password.

    Raises:
        InvalidArgument: the DSN is malformed.
        SqlError: the database has failed, also inside the block.
    """
    url = _URL.fullmatch(dsn)
    if url is None and "=" in dsn:
        return _postgresql(dsn)
    if url and url["scheme"] in {"postgresql", "postgres"}:
        return _postgresql(f"postgresql://{url['rest']}")
    if url and url["scheme"] == "sqlite" and len(url["rest"]) > 1 and url["rest"][0] == "/":
        return _sqlite(Path(url["rest"][1:]).absolute())
    raise InvalidArgument(_USAGE)


@contextmanager
def _postgresql(dsn: str) -> Iterator[object]:
    """Connect with psycopg, and convert its errors to SqlError, also inside the block."""
    try:
        import psycopg  # noqa: PLC0415 - optional
    except ImportError:
        raise SqlError(
            "PostgreSQL needs the `outbox` extra: pip install 'psycopg[binary]'"
        ) from None
    try:
        options: dict[str, Any] = {**LIBPQ_DEFAULTS, **psycopg.conninfo.conninfo_to_dict(dsn)}
    except psycopg.ProgrammingError:
        raise InvalidArgument(_USAGE) from None
    try:
        # Prepared statements would not survive a pooler in transaction mode.
        with closing(psycopg.connect(autocommit=True, prepare_threshold=None, **options)) as opened:
            yield opened
    except psycopg.Error as error:
        raise SqlError(f"PostgreSQL: {' '.join(str(error).split())}") from None


@contextmanager
def _sqlite(path: Path) -> Iterator[object]:
    try:
        # A mistyped path must not create an empty database.
        uri = f"{path.as_uri()}?mode=rw"
        with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as opened:
            yield opened
    except sqlite3.Error as error:
        is_missing = getattr(error, "sqlite_errorname", None) == "SQLITE_CANTOPEN"
        hint = "; --dsn must name the application's existing database" if is_missing else ""
        raise SqlError(f"SQLite file {path}: {error}{hint}") from None
