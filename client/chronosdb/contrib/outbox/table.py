"""The table `chronos_outbox`, and every statement on it.

A row is *waiting* until the relay *stamps* it with a batch id. It is deleted once that batch has
been committed in ChronosDB, or *parked* with an error if ChronosDB refuses it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from chronosdb.client import Event, InvalidArgument, Seams
from chronosdb.contrib.outbox.sql import Sql

#: "publish", "replace", "keep", "cancel", "reschedule", or "replace" with a `max_wait`: "replace 50ms".
#: With `until="started"`, the verb ends with UNTIL_STARTED. A Celery task for an exchange can have
#: "route" or "route replace".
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
_STAMP: Final = """
    UPDATE chronos_outbox SET batch = ?
    WHERE NOT EXISTS (SELECT 1 FROM chronos_outbox WHERE batch IS NOT NULL) AND id IN (
        SELECT id FROM (
            SELECT id, SUM(size) OVER (ORDER BY id) - size AS earlier FROM (
                SELECT id, COALESCE(LENGTH(key), 0) + LENGTH(meta) + LENGTH(payload) AS size
                FROM chronos_outbox WHERE error IS NULL{others} ORDER BY id LIMIT ?
            ) AS oldest
        ) AS summed WHERE earlier < ?
    )"""
_HAS_STAMPED: Final = (
    "message_id IN (SELECT message_id FROM chronos_outbox WHERE batch IS NOT NULL)"
)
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


def _other_topics(held: Collection[str]) -> str:
    return f" AND topic NOT IN ({', '.join('?' * len(held))})" if held else ""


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

    def exists(self) -> bool:
        """Return whether the table has been created."""
        if self._is_postgresql:
            return bool(self._sql("SELECT 1 WHERE to_regclass('chronos_outbox') IS NOT NULL"))
        return bool(self._sql("SELECT 1 FROM sqlite_master WHERE name = 'chronos_outbox'"))

    def create(self) -> None:
        """Create the table unless it exists. Checking first needs no right to create tables."""
        if not self.exists():
            for statement in _SCHEMA:
                self._sql(statement.format_map(_TYPES[self._sql.dialect]))

    def insert(self, verb: Verb, topic: str, event: Event) -> None:
        """Add a waiting row."""
        try:
            self._sql(
                "INSERT INTO chronos_outbox (created_ms, verb, topic, message_id, key, meta,"
                " payload, due_ms, relative, expires_ms) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                _now_ms(),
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
        except Exception as error:
            if "no such table" in str(error) or '"chronos_outbox" does not exist' in str(error):
                error.add_note("Create it with `chronos outbox init` or `outbox.create_table`.")
            raise

    def find(self, message_id: str) -> tuple[bytes, str | None] | None:
        """Return the payload and the error of a row with this id. This scans the table."""
        rows = self._sql(
            "SELECT payload, error FROM chronos_outbox WHERE message_id = ? LIMIT 1", message_id
        )
        return (bytes(rows[0][0]), rows[0][1]) if rows else None

    # ---- the relay, on a connection in autocommit mode -----------------------------------------

    def has_work(self, held: Collection[str] = ()) -> bool:
        """Return whether a row is stamped, or waits for a topic that is not `held`."""
        waiting = f"error IS NULL{_other_topics(held)}"
        return any(
            self._sql(f"SELECT id FROM chronos_outbox WHERE {where} ORDER BY id LIMIT 1", *values)  # noqa: S608
            for where, values in [(waiting, held)] + [("batch IS NOT NULL", ())] * bool(held)
        )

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
        self._sql("BEGIN ISOLATION LEVEL READ COMMITTED")
        try:
            # The timeout frees the lock of a relay that is frozen, or whose host is down.
            lock = "pg_advisory_xact_lock" if wait else "pg_try_advisory_xact_lock"
            [(_, locked)] = self._sql(
                "SELECT set_config('idle_in_transaction_session_timeout', '60s', true),"
                f" {lock}({_LOCK}, 'chronos_outbox'::regclass::oid::int)"
            )
            yield wait or locked
        except BaseException:
            with suppress(Exception):  # The connection may be gone.
                self._sql("ROLLBACK")
            raise
        self._sql("COMMIT")

    def stamp(self, batch: str, limit: int, held: Collection[str] = ()) -> None:
        """Stamp up to `limit` of the oldest rows with a batch id, unless some row has one.

        The rows for the `held` topics are left to wait.
        """
        self._sql(_STAMP.format(others=_other_topics(held)), batch, *held, limit, _BATCH_BYTES)

    def stamped(self) -> list[Row]:
        """Return the rows of the stamped batch, oldest first."""
        rows = self._sql(
            "SELECT id, batch, verb, topic, message_id, key, meta, payload, due_ms, relative,"
            " expires_ms, created_ms FROM chronos_outbox WHERE batch IS NOT NULL ORDER BY id"
        )
        return [Row(*row) for row in rows]

    def parked_before(self, row_id: int) -> list[Earlier]:
        """Return the parked rows before row `row_id` that share a message id with a stamped row."""
        rows = self._sql(
            "SELECT id, verb, topic, message_id, key FROM chronos_outbox"  # noqa: S608
            f" WHERE id < ? AND error IS NOT NULL AND {_HAS_STAMPED} ORDER BY id",
            row_id,
        )
        return [Earlier(*row) for row in rows]

    def park(self, row_id: int, error: str) -> None:
        """Take one row out of its batch, and park it."""
        self._sql("UPDATE chronos_outbox SET batch = NULL, error = ? WHERE id = ?", error, row_id)

    def discard(self, row_id: int) -> None:
        """Delete one row."""
        self._sql("DELETE FROM chronos_outbox WHERE id = ?", row_id)

    def delete(self, batch: str) -> None:
        """Delete the rows of a batch."""
        self._sql("DELETE FROM chronos_outbox WHERE batch = ?", batch)

    def unstamp(self, batch: str, error: str | None = None) -> None:
        """Let the rows of a batch wait again, or with an error, park them."""
        self._sql("UPDATE chronos_outbox SET batch = NULL, error = ? WHERE batch = ?", error, batch)

    # ---- operators -----------------------------------------------------------------------------

    def backlog(self) -> Backlog:
        """Count the rows."""
        [(rows, parked, oldest_ms)] = self._sql(
            "SELECT COUNT(*), COUNT(error), MIN(CASE WHEN error IS NULL THEN created_ms END)"
            " FROM chronos_outbox"
        )
        age_ms = 0 if oldest_ms is None else max(0, _now_ms() - oldest_ms)
        return Backlog(rows - parked, parked, age_ms / 1000)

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
            self._sql(
                "UPDATE chronos_outbox SET error = NULL"  # noqa: S608
                f" WHERE error IS NOT NULL AND NOT {_HAS_STAMPED}"
            )
            return max(0, parked - self.backlog().parked)
