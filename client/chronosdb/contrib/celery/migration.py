"""Lets `celery migrate` move delayed tasks: ours that are not due yet, and those of RabbitMQ."""

import logging
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from kombu.exceptions import ChannelError

from chronosdb.client import NotFound, StoredEvent
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.broker import Broker
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import GROUP
from chronosdb.contrib.task_identity import split_band

log: Final = logging.getLogger("chronosdb.celery")

#: With quorum queues, a delayed task has come through this exchange, which may have a prefix. Its
#: routing key then begins with the 28 bits of its delay, or several times so for a retry.
_DELAY_EXCHANGE: Final = "celery_delayed_delivery"
_DELAY_BITS: Final = re.compile(r"(?:(?:[01]\.){28})+")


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


def restore_route(broker: Broker, envelope: Envelope) -> None:
    """Give a task that RabbitMQ has delayed the exchange and the routing key of its queue."""
    if not envelope.exchange.endswith(_DELAY_EXCHANGE):
        return
    if (bits := _DELAY_BITS.match(envelope.routing_key)) is None:
        return
    key = envelope.routing_key[bits.end() :]
    bindings = [one for one in broker.bindings.of(None) if broker.queues.is_declared(one.queue)]
    exchanges = {one.exchange for one in bindings if one.exchange and one.matches(key)}
    if len(exchanges) != 1:
        raise ChannelError(
            f"delayed task {envelope.task_id} has the routing key {key!r}, which matches the queues"
            f" of {len(exchanges)} exchanges, so it was not moved; name one queue at a time in --queues"
        )
    [envelope.exchange] = exchanges
    envelope.routing_key = key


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
