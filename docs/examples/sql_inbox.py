"""Apply each event to a SQL database exactly once, using an inbox table."""

import sqlite3
import sys
from contextlib import closing

from chronosdb.client.sync import SyncDelivery, connect

SCHEMA = """
CREATE TABLE inbox (topic TEXT, consumer TEXT, id TEXT, PRIMARY KEY (topic, consumer, id));
CREATE TABLE account (balance INTEGER);
INSERT INTO account VALUES (0);
"""


def deposit(sql: sqlite3.Connection, event: SyncDelivery) -> None:
    """Store the event's key and its change in one SQL transaction, unless the key is known."""
    with sql:
        key = ("deposits", "ledger", event.message_id)
        if sql.execute("INSERT INTO inbox VALUES (?, ?, ?) ON CONFLICT DO NOTHING", key).rowcount:
            sql.execute("UPDATE account SET balance = balance + ?", (event.json(),))


def main(address: str) -> None:
    """Handle three deposits, each of which is delivered twice."""
    with closing(sqlite3.connect(":memory:")) as sql, connect(address) as db:
        sql.executescript(SCHEMA)
        db.create_topic("deposits")
        for amount in (10, 20, 30):
            db.publish("deposits", json=amount)
        with db.consume("deposits", group="ledger") as events:
            for _ in range(6):
                with next(events) as event:  # Acks after the SQL commit.
                    deposit(sql, event)
                    if event.attempt == 1:
                        event.release()  # As if the process had died before the ack.
        print("balance", *sql.execute("SELECT balance FROM account").fetchone())


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:9000")
