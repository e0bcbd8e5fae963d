"""A Celery broker: `app.conf.broker_url = "chronos://host:9000"`. See docs/celery.md.

kombu has no entry point for transports, but it imports the entry points of serializers when it
starts. We register this module as one, so the URL scheme needs no import in the application. Every
program that uses kombu therefore imports this module, which must stay light.

`transport` and `channel` implement kombu's interfaces. `broker` routes each message in the process
that sends it. The package uses these terms:

- A *stored* queue is a set of topics, one for each *band* of priorities (`queues`).
- A *temporary* queue, or *mailbox*, exists only in one process's memory (`mailboxes`).
- A *send id* identifies one publish of a message, and stays the same through kombu's retries.
- A *reserved* message is prefetched by a worker, and is checked before it starts (`starts`).
- A *diversion* puts the tasks that are sent into a transaction instead. One into the SQL outbox is
  *offline*: it must work without a node (`diversion`).
"""

from contextlib import suppress
from importlib import import_module
from typing import Any, Final

with suppress(ImportError):  # The outbox's relay uses `exchange_rows` without kombu.
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES["chronos"] = "chronosdb.contrib.celery.transport:Transport"

#: The object that the entry point names: a dummy serializer with no encoder and no decoder.
NO_SERIALIZER: Final = (None, None, "application/x-chronosdb-none", "binary")


def __getattr__(name: str) -> Any:
    """Import `Scheduler` and `through_outbox` on first use."""
    if name == "Scheduler":
        return import_module("chronosdb.contrib.celery.beat").Scheduler
    if name == "through_outbox":
        return import_module("chronosdb.contrib.celery.transactional").through_outbox
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
