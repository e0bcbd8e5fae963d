"""The blocking client, with the same API as the async client.

Example::

    from chronosdb.client.sync import connect

    with connect("127.0.0.1:9000") as db:
        db.publish("orders", b"...", after=30.0)
        with db.consume("orders", group="billing") as events:
            for event in events:
                event.ack()

A background thread runs the async client, so heartbeats, reconnects and deliveries continue while
your code blocks. The client, its subscriptions and its deliveries are thread-safe.
"""

from chronosdb.client.sync.client import SyncClient, connect, for_threads
from chronosdb.client.sync.consuming import SyncBatch, SyncDelivery, SyncSubscription
from chronosdb.client.sync.tail import SyncTail

__all__ = [
    "SyncBatch",
    "SyncClient",
    "SyncDelivery",
    "SyncSubscription",
    "SyncTail",
    "connect",
    "for_threads",
]
