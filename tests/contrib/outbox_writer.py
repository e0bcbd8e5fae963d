"""An application that writes orders and their events until it is killed: DSN TOPIC NAME."""

import random
import sys
import threading
import time
from itertools import count

import psycopg

from chronosdb.contrib import outbox


def write(dsn: str, topic: str, writer: str) -> None:
    with psycopg.connect(dsn) as connection:
        for number in count():
            keep = random.random() < 0.75
            for part in range(random.randint(1, 3)):
                name = f"{writer} {number:06} {part} {'commit' if keep else 'rollback'}"
                connection.execute("INSERT INTO orders VALUES (%s)", (name,))
                # A replacement is never deduplicated by its id, so a repeat would show.
                outbox.publish(connection, topic, name, message_id=name, replace=True)
            # Transactions now commit in another order than that of their rows.
            time.sleep(random.random() / 100)
            connection.commit() if keep else connection.rollback()
            if number == 0:
                print("writing", flush=True)  # noqa: T201


if __name__ == "__main__":
    for thread in "abc":
        threading.Thread(target=write, args=(*sys.argv[1:3], sys.argv[3] + thread)).start()
