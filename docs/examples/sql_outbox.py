"""Publish events exactly when a SQL transaction commits, using an outbox table."""

import sqlite3
import sys
import uuid
from contextlib import closing, suppress

from chronosdb.client.sync import SyncClient, connect

SCHEMA = """
CREATE TABLE orders (name TEXT PRIMARY KEY);
CREATE TABLE outbox (id TEXT PRIMARY KEY, name TEXT);
"""


def place_order(sql: sqlite3.Connection, name: str) -> None:
    """Store an order and its outbox row in one SQL transaction."""
    with sql:
        sql.execute("INSERT INTO outbox VALUES (?, ?)", (str(uuid.uuid4()), name))
        sql.execute("INSERT INTO orders VALUES (?)", (name,))


def relay(sql: sqlite3.Connection, db: SyncClient, *, crash: bool = False) -> None:
    """Send each outbox row, then delete it. The row's id makes a repeat harmless."""
    for row_id, name in sql.execute("SELECT id, name FROM outbox ORDER BY rowid").fetchall():
        with db.transaction(id=row_id) as tx:
            tx.publish("confirmations", name)
            tx.publish("surveys", name, after="7d")
        if crash:
            return  # As if the process had died before the delete.
        with sql:
            sql.execute("DELETE FROM outbox WHERE id = ?", (row_id,))


def main(address: str) -> None:
    """Place two orders and one that is rolled back, and relay them with an interruption."""
    with closing(sqlite3.connect(":memory:")) as sql, connect(address) as db:
        sql.executescript(SCHEMA)
        db.create_topic("confirmations")
        db.create_topic("surveys")
        for name in ("tea", "cake", "tea"):
            with suppress(sqlite3.IntegrityError):
                place_order(sql, name)
        relay(sql, db, crash=True)
        relay(sql, db)
        print("surveys for", *(event.payload.decode() for event in db.pending("surveys")))


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:9000")
