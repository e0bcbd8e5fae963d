"""A time limit for each SQL statement, which holds even if the server or a proxy is silent."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from chronosdb.contrib.outbox.runtime import Pause, cut, in_background, now_s
from chronosdb.contrib.outbox.sql import Rows, Sql, adapt

_MIN_S: Final = 15.0
_MAX_S: Final = 600.0
#: The limit of a statement that reads no table, and so waits for no lock and no disk.
_BRIEF_S: Final = 1.0
_CHECK_S: Final = 0.25


class Deadline:
    """Limits the statements of one PostgreSQL connection after another.

    The limit is at least twice the time of the previous period's slowest statement, so that a
    server that is merely slow still makes progress. SQLite has its own timeout.
    """

    def __init__(self) -> None:
        self._limit_s = _MIN_S
        self._slowest_s = 0.0
        #: When the running statement began.
        self._began_s: float | None = None

    @contextmanager
    def guarding(self, connection: Any) -> Iterator[Sql]:
        """Wrap a connection. A late statement raises TimeoutError, and breaks the connection."""
        sql = adapt(connection)
        if sql.dialect != "postgresql":
            yield sql
            return
        self.renew()
        watch = partial(self._watch, connection)
        with in_background(watch, "chronosdb-outbox-deadline", lambda: _CHECK_S):
            yield replace(sql, execute=partial(self._execute, sql))

    def renew(self) -> None:
        """Begin a new period, as each connection does."""
        self._limit_s = min(max(_MIN_S, 2 * self._slowest_s), _MAX_S)
        self._slowest_s = 0.0

    @contextmanager
    def brief(self) -> Iterator[None]:
        """Lower the limit during a block whose statements a live server answers at once."""
        usual_s = self._limit_s
        self._limit_s = min(usual_s, max(_BRIEF_S, 2 * self._slowest_s))
        try:
            yield
        finally:
            self._limit_s = usual_s

    def _execute(self, sql: Sql, statement: str, values: tuple[object, ...]) -> Rows:
        self._began_s = began_s = now_s()
        try:
            return sql.execute(statement, values)
        except Exception as error:
            if self._has_passed():
                text = f"PostgreSQL has not answered within {self._limit_s:.0f} s"
                raise TimeoutError(text) from error
            raise
        finally:
            self._began_s = None
            self._slowest_s = max(self._slowest_s, now_s() - began_s)

    def _has_passed(self) -> bool:
        began_s = self._began_s
        return began_s is not None and now_s() > began_s + self._limit_s

    def _watch(self, connection: Any, pause: Pause) -> None:
        while not pause(_CHECK_S):
            if self._has_passed():
                with suppress(Exception):  # The driver is still connecting, or has just failed.
                    # In both Django and psycopg, this attribute is the driver's connection.
                    cut(connection.connection.fileno())
