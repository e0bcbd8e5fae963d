"""Running the blocking client in a thread."""

from collections.abc import Callable

import trio

from chronosdb.client.sync import SyncClient, connect


async def in_thread(server: str, work: Callable[[SyncClient, str], None]) -> None:
    """Call `work(client, address)` in a thread, against a node that has only a new topic "t"."""

    def run() -> None:
        with connect(server, timeout=20) as db:
            while topics := db.topics():
                db.delete_topic(topics[0].name)
            db.create_topic("t", partitions=2)
            work(db, server)

    await trio.to_thread.run_sync(run)
