"""Lets `celery migrate` take the tasks that are not due yet, as it does from other brokers."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from chronosdb.client import NotFound, StoredEvent
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.broker import Broker
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import GROUP
from chronosdb.contrib.task_identity import split_band

log: Final = logging.getLogger("chronosdb.celery")


class DelayedTask(NamedTuple):
    """A pending task. It stays in the database until its message is acked."""

    db: SyncClient
    topic: str
    event: StoredEvent
    envelope: Envelope

    def remove(self) -> None:
        """Cancel the task, unless another has replaced it meanwhile."""
        name = self.event.message_id
        key = self.event.key
        present = self.db.get(self.topic, name, key=key)
        if present is not None and present.offset == self.event.offset:
            self.db.cancel(self.topic, name, key=key, queued=True)


def delayed_tasks(broker: Broker, queue: str) -> Iterator[DelayedTask]:
    """Yield a queue's pending tasks that are not revoked, each with its due time as its ETA."""
    for topic in broker.queues.topics(queue):
        _warn_if_paused(broker.db, topic)
        for listed in broker.db.pending(topic):
            # A task that has fired since its page was listed reaches the consumer like any other.
            event = broker.db.get(topic, listed.message_id, key=listed.key)
            if event is None or event.state != "pending":
                continue
            try:
                envelope = Envelope.decode(event.payload)
            except ValueError as error:
                log.warning("event %r stays in topic %r: %s", event.message_id, topic, error)
                continue
            is_noted = broker.revocations.is_noted(envelope, event.published_ts, event.schedule_ts)
            if not (envelope.revoked or is_noted):
                envelope.set_eta(event.schedule_ts)
                yield DelayedTask(broker.db, topic, event, envelope)


def _warn_if_paused(db: SyncClient, topic: str) -> None:
    """Say so if a pause keeps the tasks that are due from the migration."""
    with suppress(NotFound):
        group = db.group(topic, GROUP)
        if group.controls.paused and group.lag:
            log.warning(
                "topic %r is paused, so its due tasks (%d) stay there. To move them, stop its workers,"
                " run `chronos group resume %s %s`, and migrate again",
                *(topic, group.lag, split_band(topic)[0], GROUP),
            )
