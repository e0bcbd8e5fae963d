"""The table `chronos_outbox`, and every statement on it.

A row is *waiting* until the relay *stamps* it with a batch id. It is deleted once that batch has
been committed in ChronosDB, or *parked* with an error if ChronosDB refuses it.

The table is nearly empty one minute and huge the next, so its statistics mislead the planner. The
relay's statements therefore have no joins, and each names the ids that it reads; see `reader`.
"""

# Only integers and constants are formatted into the statements.
# ruff: noqa: S608

import re
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from itertools import accumulate
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from chronosdb.client import Event, InvalidArgument, Seams
from chronosdb.contrib.outbox.sql import Sql, check_dialect

#: "publish", "replace", "keep", "cancel", "reschedule", or "replace" with a `max_wait`: "replace 50ms".
#: With `until="started"`, the verb ends with UNTIL_STARTED. A Celery task for an exchange can have
#: "route" or "route replace". For typed tasks, see `jobs.py`.
Verb: TypeAlias = str
UNTIL_STARTED: Final = "/started"

_TYPES: Final = {
    "postgresql": {
        "id": "BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY",
        "bytes": "BYTEA",
        # Every row is updated and deleted within moments, so vacuum by count and not by fraction.
        "options": "WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000)",
    },
    "sqlite": {"id": "INTEGER PRIMARY KEY AUTOINCREMENT", "bytes": "BLOB", "options": ""},
}
_SCHEMA: Final = (
    """CREATE TABLE IF NOT EXISTS chronos_outbox (
        id {id},
        created_ms BIGINT NOT NULL,
        verb TEXT NOT NULL,
        topic TEXT NOT NULL,
        message_id TEXT NOT NULL,
        key {bytes},
        meta {bytes} NOT NULL,
        payload {bytes} NOT NULL,
        due_ms BIGINT,
        relative BOOLEAN NOT NULL,
        expires_ms BIGINT,
        batch TEXT,
        error TEXT
    ) {options}""",
    "CREATE INDEX IF NOT EXISTS chronos_outbox_waiting ON chronos_outbox (id) WHERE error IS NULL",
    "CREATE INDEX IF NOT EXISTS chronos_outbox_batch ON chronos_outbox (id) WHERE batch IS NOT NULL",
)
#: These free the turn of a relay that is frozen or cut off, and leave no abandoned session waiting.
_TIMEOUTS: Final = {
    "idle_in_transaction_session_timeout": "40s",
    "tcp_user_timeout": "30s",
    "lock_timeout": "10s",
}
#: These leave the planner only the walk along an index, which can stop at a LIMIT.
_BY_INDEX: Final = dict.fromkeys(
    ("enable_seqscan", "enable_bitmapscan", "enable_sort", "jit"), "off"
)
_SEQUENCE: Final = "pg_get_serial_sequence('chronos_outbox', 'id')::regclass"
#: A transaction locks the sequence before it takes an id, and keeps that lock until it ends.
_WRITERS: Final = f"""
    SELECT array_agg(transactionid::text::bigint)
        FILTER (WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock')
    FROM pg_locks GROUP BY virtualtransaction HAVING bool_or(
        relation = (SELECT {_SEQUENCE}) AND mode = 'RowExclusiveLock'
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    )"""
_TABLES: Final = """
    SELECT format(?::text, current_database(), relnamespace::regnamespace) FROM pg_class
    WHERE relname = 'chronos_outbox' AND relkind IN ('r', 'p')
        AND oid {relation} to_regclass('chronos_outbox')
    ORDER BY 1 LIMIT 10"""
#: `pg_locks` has only the low 32 bits of a transaction id.
_XIDS: Final = 2**32
#: A batch's id ends with the ids of its first and last row. A stored stamp may lack them.
_SPAN: Final = re.compile(r":(\d+)-(\d+)$", re.ASCII)
#: The most ids that a batch spans, and the most parked rows that one statement returns.
_PAGE: Final = 10_000
#: A batch ends with the row that crosses this size, so the largest event still fits a transaction.
_BATCH_BYTES: Final = 1024 * 1024
#: The first key of the advisory lock. The second is the table's oid, which differs by schema.
_LOCK: Final = int.from_bytes(b"chro")

_now_ms: Final = Seams().now_ms
_decode_meta = msgspec.msgpack.Decoder(dict[str, Any]).decode


def _plain(value: object) -> object:
    """Convert a header's value from a subclass, such as Django's SafeString, to its base."""
    if isinstance(value, str):
        return str.__str__(value)
    kinds: tuple[Any, ...] = (bytes, int, float)
    return next(kind(value) for kind in kinds if isinstance(value, kind))


def _except(column: str, values: Collection[str]) -> str:
    return f" AND {column} NOT IN ({', '.join('?' * len(values))})" if values else ""


def _among(ids: Iterable[int]) -> str:
    return f"id IN ({', '.join(map(str, ids))})"


def _exactly(ids: Sequence[int]) -> str:
    """Return the condition for some sorted ids. A row may commit in any gap between them."""
    has_gaps = ids[-1] - ids[0] >= len(ids)
    return _among(ids) if has_gaps else f"id BETWEEN {ids[0]} AND {ids[-1]}"


def _of_batch(batch: str) -> str:
    """Return the condition for a batch's rows. It has a placeholder for the batch's id."""
    span = _SPAN.search(batch)
    return f"batch = ? AND id BETWEEN {span[1]} AND {span[2]}" if span else "batch = ?"


def _age_s(created_ms: int | None) -> float:
    return 0.0 if created_ms is None else max(0, _now_ms() - created_ms) / 1000


def schema(dialect: str) -> list[str]:
    """Return the statements that create the table unless it exists."""
    check_dialect(dialect)
    return [statement.format_map(_TYPES[dialect]) for statement in _SCHEMA]


_encode_meta = msgspec.msgpack.Encoder(enc_hook=_plain).encode


class Row(NamedTuple):
    """A stamped row."""

    id: int
    batch: str
    verb: str
    topic: str
    message_id: str
    key: bytes | None
    meta: bytes
    payload: bytes
    due_ms: int | None
    relative: bool
    expires_ms: int | None
    created_ms: int

    def event(self) -> Event:
        """Return the row's event. Raises InvalidArgument if somebody has damaged the row."""
        try:
            return Event(
                payload=bytes(self.payload),
                schedule_ts=self.due_ms,
                message_id=self.message_id,
                key=None if self.key is None else bytes(self.key),
                meta=_decode_meta(self.meta) if self.meta else {},
                relative=bool(self.relative),
                expires_ts=self.expires_ms,
            )
        except (msgspec.MsgspecError, TypeError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidArgument(f"the row is malformed: {error}") from None


class Earlier(NamedTuple):
    """A parked row that a stamped one may have to follow."""

    id: int
    verb: str
    topic: str
    message_id: str
    key: bytes | None


class Parked(NamedTuple):
    """A row that ChronosDB has refused."""

    id: int
    verb: str
    topic: str
    message_id: str
    error: str


class Backlog(NamedTuple):
    """The numbers of rows, and the age of the oldest one that is not parked."""

    waiting: int
    parked: int
    oldest_seconds: float


class Table:
    """The outbox, as one connection sees it."""

    def __init__(self, sql: Sql) -> None:
        self._sql = sql
        self._is_postgresql = sql.dialect == "postgresql"
        self._is_in_transaction = False

    def exists(self) -> bool:
        """Return whether the table has been created."""
        if self._is_postgresql:
            return bool(self._sql("SELECT 1 WHERE to_regclass('chronos_outbox') IS NOT NULL"))
        return bool(self._sql("SELECT 1 FROM sqlite_master WHERE name = 'chronos_outbox'"))

    def create(self) -> bool:
        """Create the table, and return whether it was missing. Only then is that right needed."""
        if self.exists():
            return False
        for statement in schema(self._sql.dialect):
            self._sql(statement)
        return True

    def location(self) -> str:
        """Return the table's name with its database and schema, or with its file."""
        if self._is_postgresql:
            return "".join(self._tables("="))
        return f"chronos_outbox in {self._sql('PRAGMA database_list')[0][2]}"

    def identity(self) -> object:
        """Return a value that differs for another server, database, table or file."""
        if not self._is_postgresql:
            path = self._sql("PRAGMA database_list")[0][2]
            return path and Path(path).stat().st_ino
        return self._sql(
            "SELECT pg_postmaster_start_time(), current_database(),"
            " to_regclass('chronos_outbox')::oid"
        )

    def namesakes(self) -> list[str]:
        """Return up to ten outbox tables in other schemas of the database."""
        return self._tables("<>") if self._is_postgresql else []

    def _tables(self, relation: str) -> list[str]:
        rows = self._sql(_TABLES.format(relation=relation), "%I.%s.chronos_outbox")
        return [name for (name,) in rows]

    def insert(self, verb: Verb, topic: str, event: Event) -> int:
        """Add a waiting row, and return its `created_ms`."""
        created_ms = _now_ms()
        with self._sql.needing_table():
            self._sql(
                "INSERT INTO chronos_outbox (created_ms, verb, topic, message_id, key, meta,"
                " payload, due_ms, relative, expires_ms) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                created_ms,
                str(verb),
                topic,
                event.message_id,
                event.key,
                _encode_meta(event.meta) if event.meta else b"",
                event.payload,
                event.schedule_ts,
                event.relative,
                event.expires_ts,
            )
        return created_ms

    def find(self, message_id: str) -> tuple[bytes, str | None] | None:
        """Return the payload and the error of a row with this id. This scans the table."""
        rows = self._sql(
            "SELECT payload, error FROM chronos_outbox WHERE message_id = ? LIMIT 1", message_id
        )
        return (bytes(rows[0][0]), rows[0][1]) if rows else None

    # ---- the relay, on a connection in autocommit mode -----------------------------------------

    @contextmanager
    def transaction(self, *, by_index: bool = True) -> Iterator[None]:
        """On PostgreSQL, run a block in a transaction with the relay's settings, unless it is in one.

        The settings end with the transaction, so they reach no other client of a connection pooler.
        """
        if self._is_in_transaction or not self._is_postgresql:
            yield
            return
        with self._transaction_with("NULL", by_index=by_index):
            yield

    @contextmanager
    def _transaction_with(self, expression: str, *, by_index: bool) -> Iterator[Any]:
        """Begin a transaction, and yield an expression's value, which costs no further round trip."""
        settings = _TIMEOUTS | _BY_INDEX if by_index else _TIMEOUTS
        self._sql("BEGIN ISOLATION LEVEL READ COMMITTED")
        self._is_in_transaction = True
        try:
            yield self._value(
                f"SELECT {expression}, count(set_config(name, value, true))"
                f" FROM (VALUES {', '.join(map(repr, settings.items()))}) AS wanted (name, value)"
                " WHERE current_setting(name, true) IS NOT NULL"
            )
        except BaseException:
            with suppress(Exception):  # The connection may be gone.
                self._sql("ROLLBACK")
            raise
        finally:
            self._is_in_transaction = False
        self._sql("COMMIT")

    @contextmanager
    def turn(self, *, wait: bool = False) -> Iterator[bool]:
        """Run a block as the only relay, and yield whether this relay got the turn.

        If another relay is in its turn, yield False at once, or with `wait`, wait for it.

        On PostgreSQL the block is a transaction, and its advisory lock ends with it, which suits
        connection poolers. SQLite's only lock would stop the application's writes, so none is
        taken.
        """
        if not self._is_postgresql:
            yield True
            return
        keys = f"{_LOCK}, 'chronos_outbox'::regclass::oid::int"
        with self._transaction_with(
            f"pg_try_advisory_xact_lock({keys})", by_index=not wait
        ) as mine:
            if wait:
                self._sql("SET LOCAL lock_timeout TO DEFAULT")
                self._sql(f"SELECT pg_advisory_xact_lock({keys})")
            yield wait or mine

    def is_read_only(self) -> bool:
        """Tell whether the server refuses writes, as a former primary does."""
        return self._is_postgresql and self._value("SHOW transaction_read_only") == "on"

    def first_waiting(self, after: int, held: Collection[str]) -> int | None:
        """Return the id of the first row above `after` that is neither parked nor `held`."""
        # Without held topics, this is the first entry of an index, and needs no settings.
        with self.transaction() if held else nullcontext():
            found: int | None = self._first(
                "id", after, f"error IS NULL{_except('topic', held)}", *held
            )
        return found

    def oldest_seconds(self, after: int) -> float:
        """Return the age of the first row above `after` that is not parked, or 0."""
        with self.transaction():
            return _age_s(self._first("created_ms", after, "error IS NULL"))

    def stamp(
        self,
        name: str,
        limit: int,
        held: Collection[str] = (),
        after: int = 0,
        approve: Callable[[dict[int, str]], bool] = bool,
    ) -> str | None:
        """Stamp up to `limit` of the first rows above `after`, except those for the `held` topics.

        Return the batch's id, which begins with `name`. Return None if no row waits, or if `approve`
        rejects the chosen rows, of which it gets the message ids by their ids.
        """
        waiting = f"FROM chronos_outbox WHERE id > ? AND error IS NULL{_except('topic', held)}"
        sizes = self._sql(
            "SELECT id, message_id, COALESCE(LENGTH(key), 0) + LENGTH(meta) + LENGTH(payload)"
            f" {waiting} AND id < (SELECT id + {_PAGE} {waiting} ORDER BY id LIMIT 1)"
            " ORDER BY id LIMIT ?",
            *(after, *held, after, *held, limit),
        )
        count = 1 + bisect_left(list(accumulate(size for _, _, size in sizes)), _BATCH_BYTES)
        chosen = {row_id: message_id for row_id, message_id, _ in sizes[:count]}
        if not (chosen and approve(chosen)):
            return None
        ids = list(chosen)
        batch = f"{name}:{ids[0]}-{ids[-1]}"
        where = _exactly(ids)
        if not self._is_postgresql:  # Without turns, another relay may have been faster.
            where += (
                " AND error IS NULL"
                " AND NOT EXISTS (SELECT 1 FROM chronos_outbox WHERE batch IS NOT NULL)"
            )
        self._sql(f"UPDATE chronos_outbox SET batch = ? WHERE {where}", batch)
        return batch

    def stamped(self, after: int = 0) -> list[Row]:
        """Return all rows of the stamped batch, oldest first, if it has one above `after`."""
        batch = self._first("batch", after, "batch IS NOT NULL")
        return [] if batch is None else self.rows_of(batch)

    def rows_of(self, batch: str) -> list[Row]:
        """Return the rows that a batch still has, oldest first."""
        rows = self._sql(
            "SELECT id, batch, verb, topic, message_id, key, meta, payload, due_ms, relative,"
            f" expires_ms, created_ms FROM chronos_outbox WHERE {_of_batch(batch)} ORDER BY id",
            batch,
        )
        return [Row(*row) for row in rows]

    def parked_between(self, after: int, last: int) -> Iterator[Sequence[Any]]:
        """Yield the id and the message id of each parked row above `after` and up to `last`."""
        return self._between(after, last, "id, message_id", "error IS NOT NULL")

    def passed_over(
        self, ids: Sequence[int], held: Collection[str], after: int, waiting_after: int
    ) -> Iterator[Sequence[Any]]:
        """Yield the id, message id and error of the rows that those with `ids` would overtake.

        They are the parked rows above `after`, and those above `waiting_after` that are not `held`.
        """
        where = (
            f"NOT {_exactly(ids)} AND (error IS NOT NULL AND id > {after}"
            f" OR error IS NULL{_except('topic', held)})"
        )
        return self._between(waiting_after, ids[-1], "id, message_id, error", where, *held)

    def _between(
        self, after: int, last: int, columns: str, where: str, *values: object
    ) -> Iterator[Sequence[Any]]:
        while after < last:
            with self.transaction():
                rows = self._sql(
                    f"SELECT {columns} FROM chronos_outbox"
                    f" WHERE id > ? AND id <= ? AND {where} ORDER BY id LIMIT {_PAGE}",
                    *(after, last, *values),
                )
            yield from rows
            after = rows[-1][0] if len(rows) == _PAGE else last

    def parked_among(self, ids: Sequence[int]) -> list[Earlier]:
        """Return those of some rows that are parked."""
        return self._rows_among(ids, "error IS NOT NULL")

    def freed_among(self, ids: Sequence[int]) -> list[Earlier]:
        """Return those of some rows that are not parked."""
        return self._rows_among(ids, "error IS NULL")

    def unstamped_among(self, ids: Sequence[int]) -> list[Earlier]:
        """Return those of some rows that are parked or waiting."""
        return self._rows_among(ids, "batch IS NULL")

    def _rows_among(self, ids: Sequence[int], where: str) -> list[Earlier]:
        return [
            Earlier(*row)
            for start in range(0, len(ids), _PAGE)
            for row in self._sql(
                "SELECT id, verb, topic, message_id, key FROM chronos_outbox"
                f" WHERE {_among(ids[start : start + _PAGE])} AND {where} ORDER BY id"
            )
        ]

    def are_parked(self, ids: Iterable[int]) -> list[bool]:
        """Tell for each of some rows that still exists whether it is parked."""
        rows = self._sql(f"SELECT error IS NOT NULL FROM chronos_outbox WHERE {_among(ids)}")
        return [bool(is_parked) for (is_parked,) in rows]

    def park(self, ids: Iterable[int], error: str) -> None:
        """Take rows out of their batch, and park them."""
        text = error.replace("\0", "\N{REPLACEMENT CHARACTER}")
        self._sql(f"UPDATE chronos_outbox SET batch = NULL, error = ? WHERE {_among(ids)}", text)

    def discard(self, row_id: int) -> None:
        """Delete one row."""
        self._sql("DELETE FROM chronos_outbox WHERE id = ?", row_id)

    def delete(self, batch: str) -> None:
        """Delete the rows of a batch."""
        self._sql(f"DELETE FROM chronos_outbox WHERE {_of_batch(batch)}", batch)

    def unstamp(self, batch: str) -> None:
        """Let the rows of a batch wait again."""
        self._sql(f"UPDATE chronos_outbox SET batch = NULL WHERE {_of_batch(batch)}", batch)

    def _first(self, column: str, after: int, where: str, *values: object) -> Any:
        statement = f"SELECT {column} FROM chronos_outbox WHERE id > ? AND {where} ORDER BY id"
        return self._value(f"{statement} LIMIT 1", after, *values)

    def _value(self, statement: str, *values: object) -> Any:
        rows = self._sql(statement, *values)
        return rows[0][0] if rows else None

    # ---- rows that have not committed yet ------------------------------------------------------

    def last_id(self) -> int | None:
        """Return the last id that any transaction has taken, or None if this user cannot see it."""
        if not self._is_postgresql:
            return None
        found: int | None = self._value(
            f"SELECT COALESCE(pg_sequence_last_value({_SEQUENCE}), 0)"
            f" WHERE has_sequence_privilege({_SEQUENCE}, 'SELECT, USAGE')"
        )
        return found

    def highest_id(self, at_least: int) -> int:
        """Return the highest id of a committed row, or `at_least` if that is more."""
        statement = "SELECT id FROM chronos_outbox WHERE id > ? ORDER BY id DESC LIMIT 1"
        return self._value(statement, at_least) or at_least

    def writers(self) -> list[int] | None:
        """Return the ids of the open transactions that have taken a row id, or None if unknown.

        A transaction gets its own id a moment after that of its first row. SQLite has one writer at
        a time, whose rows follow all committed ones.
        """
        if not self._is_postgresql:
            return []
        may_ask = f"SELECT has_table_privilege('pg_locks', 'SELECT') AND {_SEQUENCE} IS NOT NULL"
        if not self._value(may_ask):
            return None
        found = [ids for (ids,) in self._sql(_WRITERS)]
        return [one for ids in found for one in ids] if all(found) else None

    def ended(self, writers: Iterable[int]) -> list[int]:
        """Return those of the `writers` whose outcome the next statement will see."""
        _, end, listed = self._value("SELECT txid_current_snapshot()::text").split(":")
        running = {int(one) % _XIDS for one in listed.split(",") if one}
        # A snapshot lists the running transactions before its end. All later ones are running too.
        before_end = (one for one in writers if (one - int(end)) % _XIDS >= _XIDS // 2)
        return [one for one in before_end if one not in running]

    # ---- operators -----------------------------------------------------------------------------

    def backlog(self) -> Backlog:
        """Count the rows."""
        [(rows, parked, oldest_ms)] = self._sql(
            "SELECT COUNT(*), COUNT(error), MIN(CASE WHEN error IS NULL THEN created_ms END)"
            " FROM chronos_outbox"
        )
        return Backlog(rows - parked, parked, _age_s(oldest_ms))

    def parked(self, limit: int) -> list[Parked]:
        """Return the oldest parked rows."""
        rows = self._sql(
            "SELECT id, verb, topic, message_id, error FROM chronos_outbox"
            " WHERE error IS NOT NULL ORDER BY id LIMIT ?",
            limit,
        )
        return [Parked(*row) for row in rows]

    def retry(self) -> int:
        """Let the parked rows wait again, and return their number.

        A row stays parked if the stamped batch has a row with the same message id, because the
        relay is about to decide their order.
        """
        with self.turn(wait=True):
            parked = self.backlog().parked
            names = {row.message_id for row in self.stamped()}
            where = f"error IS NOT NULL{_except('message_id', names)}"
            self._sql(f"UPDATE chronos_outbox SET error = NULL WHERE {where}", *names)
            return max(0, parked - self.backlog().parked)
