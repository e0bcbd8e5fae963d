"""What the kombu connections of one process share: the client, and the routing of messages."""

from __future__ import annotations

import os
from typing import Final, NamedTuple

from kombu.exceptions import ChannelError

from chronosdb.client.sync import connect
from chronosdb.contrib.celery.bindings import Bindings
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.mailboxes import Mailboxes
from chronosdb.contrib.celery.names import Names, is_reply_queue
from chronosdb.contrib.celery.queues import Queues
from chronosdb.contrib.celery.revocation import Revocations, revoked_ids
from chronosdb.contrib.celery.settings import Settings


class Exchange(NamedTuple):
    """An exchange, as this process declared it."""

    kind: str = "direct"
    durable: bool = True


class Broker:
    """A cluster, seen from one process. It connects on first use, and stays open until exit."""

    def __init__(self, settings: Settings, steps: tuple[int, ...]) -> None:
        self.db = connect(
            settings.addresses,
            token=settings.token,
            tls=settings.tls_context(),
            timeout=settings.timeout,
            client_name="chronosdb-celery",
            lazy=True,
        )
        self._names = names = Names(settings.prefix)
        self.exchanges: dict[str, Exchange] = {}
        self.bindings = Bindings(self.db, names.bindings)
        self.queues = Queues(self.db, names, self.bindings, steps)
        self.mailboxes = Mailboxes(self.db, names, self.bindings)
        self.revocations = Revocations(self.db, names.revoked)

    def publish(self, envelope: Envelope, send_id: str, *, mandatory: bool) -> None:
        """Route a message and store it.

        Raises:
            ChannelError: no queue is bound for it, and it is more than a notice to any listeners.
        """
        exchange, routing_key = envelope.exchange, envelope.routing_key
        if not exchange:
            self._publish_to(routing_key, envelope, send_id)
            return
        if ids := revoked_ids(envelope):
            self.revocations.revoke(self._topics_of_tasks(), ids)
        transient = envelope.is_transient or not self.exchanges.get(exchange, Exchange()).durable
        optional = transient and envelope.task_id is None and not mandatory
        bindings = self.bindings.of(exchange, cached=optional)
        targets = {binding.queue for binding in bindings if binding.matches(routing_key)}
        if not (targets or optional):
            raise ChannelError(
                f"no queue is bound to exchange {exchange!r} for routing key {routing_key!r}, so"
                " the message was not sent; add the queue to task_queues, or start its worker once"
            )
        for queue in sorted(targets):
            if queue:
                self.queues.put(queue, envelope, send_id)
            else:
                self.mailboxes.send(envelope, send_id)

    def _topics_of_tasks(self) -> list[str]:
        bindings = self.bindings.of(None)
        broadcasts = {one.exchange for one in bindings if not one.queue}
        return [
            *self.queues.topics(*{one.queue for one in bindings if one.queue}),
            *(self._names.broadcast(one) for one in broadcasts if not one.endswith(".pidbox")),
        ]

    def _publish_to(self, queue: str, envelope: Envelope, send_id: str) -> None:
        if not queue:
            raise ChannelError("the message has no exchange and no routing key, so it was not sent")
        is_reply = (
            envelope.task_id is None
            and is_reply_queue(queue)
            and not self.queues.is_declared(queue)
            and (envelope.is_transient or not self.queues.exists(queue))
        )
        if is_reply:
            self.mailboxes.send(envelope, send_id)
        else:
            self.queues.put(queue, envelope, send_id)


#: By process id too, because a forked child has none of its parent's threads.
_brokers: Final[dict[tuple[int, Settings, tuple[int, ...]], Broker]] = {}


def shared_broker(settings: Settings, steps: tuple[int, ...]) -> Broker:
    """Return this process's broker for the given settings and steps of priorities."""
    key = os.getpid(), settings, steps
    return _brokers.get(key) or _brokers.setdefault(key, Broker(settings, steps))
