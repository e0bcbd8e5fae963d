"""Celery tasks that commit with a SQL transaction."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from chronosdb.contrib import outbox
from chronosdb.contrib.celery.continuation import name_continuations
from chronosdb.contrib.celery.diversion import Diversion, diverted
from chronosdb.contrib.celery.names import GROUP
from chronosdb.contrib.celery.topics import RETENTION_MS
from chronosdb.contrib.outbox.calls import publish_unrouted
from chronosdb.contrib.outbox.creation import creation_header
from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.queue_layout import Layout


@contextmanager
def through_outbox(connection: object) -> Iterator[None]:
    """Write the tasks that the block sends to the SQL outbox, in the transaction of `connection`.

    Raises:
        TypeError: the outbox does not support the connection; see `outbox.publish`.
    """
    adapt(connection)
    name_continuations()

    def publish(topic: str, *, layout: Layout, meta: dict[str, Any], **event: Any) -> None:
        header = creation_header(GROUP, RETENTION_MS, layout)
        outbox.publish(connection, topic, meta=meta | header, **event)

    unrouted = partial(publish_unrouted, connection)
    with diverted(Diversion(publish, is_offline=True, publish_unrouted=unrouted)):
        yield
