"""Helpers for the outbox's tests: connections, and the states that a table can be in."""

import sqlite3
import time
from contextlib import closing, contextmanager

import psycopg

from chronosdb.contrib.outbox.relay import Relay
from chronosdb.contrib.outbox.table import Table
from tests.process.harness import now_ms

STATES = ("never analyzed", "analyzed empty", "analyzed full", "long transaction", "parked", "held")
#: The topic of the parked or held rows.
ASIDE = "aside"


def connect(dsn: str):
    is_sqlite = dsn.startswith("sqlite")
    return closing(sqlite3.connect(dsn[10:]) if is_sqlite else psycopg.connect(dsn))


@contextmanager
def committed(dsn: str):
    with connect(dsn) as connection:
        yield connection
        connection.commit()


def drain(db, table: Table) -> None:
    relay = Relay(db)
    while relay.step(table):
        pass


def payloads(db, topic: str, count: int = 0) -> list[str]:
    """Return a topic's payloads in order, once `count` of them have arrived."""
    deadline = time.monotonic() + 20
    while True:
        found = [event.payload.decode() for event in db.replay(topic)]
        if len(found) >= count or time.monotonic() > deadline:
            return found


def make_full(db, topic: str) -> None:
    """Create a topic that takes no further effects of transactions."""
    db.create_topic(topic, max_pending=1)
    db.publish(topic, b"", message_id="first", after="1d")
    filler = {"payload": b"x" * 3_000_000, "after": "1d"}
    for _ in range(3):
        with db.transaction() as tx:
            tx.publish(topic, **filler)
            tx.publish(topic, **filler)


def fill(sql, topic: str, count: int, error: str = "NULL") -> None:
    """Insert rows with payloads of 100 bytes in one statement."""
    sql.execute(
        f"WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count})"
        " INSERT INTO chronos_outbox (created_ms, verb, topic, message_id, meta, payload, relative, error)"
        f" SELECT {now_ms()}, 'publish', '{topic}', '{time.time_ns()}-' || n, '',"
        f" {'zeroblob(100)' if isinstance(sql, sqlite3.Connection) else repr('x' * 100)},"
        f" false, {error} FROM numbers"
    )


@contextmanager
def in_state(dsn: str, state: str, topic: str, count: int):
    """Give an empty table `count` rows to send, behind as many parked or held ones in those states."""
    with committed(dsn) as sql:
        if dsn.startswith("postgresql"):
            sql.execute("ALTER TABLE chronos_outbox SET (autovacuum_enabled = off)")
        fill(sql, topic, 60)
        sql.execute("DELETE FROM chronos_outbox")
    with connect(dsn) as report:
        if state == "long transaction":  # The hardest kind, which can still commit the first row.
            fill(report, topic, 1)
        with committed(dsn) as sql:
            if state in {"parked", "held"}:
                fill(sql, ASIDE, count, "'refused'" if state == "parked" else "NULL")
            if state != "never analyzed":
                sql.execute("ANALYZE chronos_outbox")
            fill(sql, topic, count)
            if state == "analyzed full":
                sql.execute("ANALYZE chronos_outbox")
        yield
