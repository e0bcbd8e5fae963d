"""What the kombu connections of one process share: the client, and the routing of messages."""

import math
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

from kombu.exceptions import ChannelError

from chronosdb.client import AuthError, ChronosError, ConnectionLost, NotFound
from chronosdb.client.sync import SyncClient, connect
from chronosdb.contrib.celery.bindings import Binding, Bindings
from chronosdb.contrib.celery.continuation import may_be_continuation
from chronosdb.contrib.celery.diversion import Diversion, current_diversion, is_offline
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.exchange_rows import Route, targets, unbound
from chronosdb.contrib.celery.mailboxes import Mailbox, Mailboxes
from chronosdb.contrib.celery.names import Names, is_reply_queue
from chronosdb.contrib.celery.notices import Notice, Notices
from chronosdb.contrib.celery.queues import Queues
from chronosdb.contrib.celery.revocation import Revocations, revoked_ids
from chronosdb.contrib.celery.runtime import at_exit, now_s, sleep
from chronosdb.contrib.celery.settings import Settings
from chronosdb.contrib.celery.storing import blind_event
from chronosdb.contrib.celery.watch import Watch

#: Queue arguments that would discard, refuse or reroute messages on RabbitMQ.
_UNSUPPORTED: Final = (
    "x-message-ttl",
    "x-max-length",
    "x-max-length-bytes",
    "x-dead-letter-exchange",
    "x-single-active-consumer",
)
#: After a request has used up its timeout, attempts to connect fail at once for this long.
_DOWN_S: Final = 2.0
#: A failure that comes this quickly, such as a refused first connection, has not used up a timeout.
_QUICK_S: Final = 0.5
#: How long each attempt to send a task's continuation waits for a node. It is long, because Celery
#: drops a continuation that it cannot send.
_CONTINUATION_S: Final = 150.0
#: How long a task for the outbox waits for a node to list its exchange's bindings. After a failure,
#: no node is asked for `_UNASKED_S`.
_ASK_S: Final = 0.25
_UNASKED_S: Final = 10.0
#: A revocation of this many tasks is broadcast first, which costs each worker two requests.
_MANY_REVOKED: Final = 10


class Exchange(NamedTuple):
    """An exchange, as this process declared it."""

    kind: str = "direct"
    durable: bool = True


class Broker:
    """One process's access to a cluster: its client, its queues, and the routing of messages.

    It connects on first use, and stays open until exit.
    """

    def __init__(self, settings: Settings, steps: tuple[int, ...]) -> None:
        self._prefix = settings.prefix
        self._connect = partial(
            connect,
            settings.addresses,
            token=settings.token,
            tls=settings.tls_context(),
            client_name="chronosdb-celery",
            lazy=True,
        )
        self.db = self._connect(timeout=settings.timeout)
        self.names = names = Names(settings.prefix)
        self.exchanges: dict[str, Exchange] = {}
        self.bindings = Bindings(self.db, names.bindings)
        #: The bindings that are not stored yet, because they were declared inside `through_outbox`.
        self.unstored: set[Binding] = set()
        self.queues = Queues(self.db, names, self.bindings, steps, settings.layouts)
        self.mailboxes = Mailboxes(self.db, names, self.bindings)
        self.revocations = Revocations(self.db, names.revoked)
        self.watch = Watch(self.db, names.bindings, self._refresh)
        self._replaces_any = settings.replace_other_tasks
        #: Sends events and control replies from a thread. Set only in a Celery worker.
        self.notices: Notices | None = None
        #: The last error that outlasted the client's retries, and when it was raised.
        self._outage: tuple[str, float] | None = None
        #: Until then, a task for the outbox does not ask a node for bindings.
        self._unasked_until_s = -math.inf

    def check(self, *, is_patient: bool) -> None:
        """Check that a node answers, as kombu's attempt to connect. Raise ChronosError otherwise.

        kombu follows a failed request with several attempts to connect. The client has retried
        already, so these fail at once instead of taking another timeout each. The exceptions are a
        caller that `is_patient`, and a task's continuation, which waits much longer.
        """
        is_continuing = may_be_continuation()
        if (
            not (is_patient or is_continuing)
            and self._outage is not None
            and now_s() < self._outage[1] + _DOWN_S
        ):
            raise ConnectionLost(self._outage[0])
        started_s = now_s()
        while True:
            try:
                self.db.ping()
            except ChronosError as error:
                if not (
                    error.retryable and is_continuing and now_s() < started_s + _CONTINUATION_S
                ):
                    self.note_failure(error, started_s)
                    raise
                sleep(_QUICK_S)
            else:
                return

    def note_failure(self, error: ChronosError, started_s: float) -> None:
        """Remember that a request has failed after retries, so that `check` can fail at once."""
        if error.retryable and now_s() >= started_s + _QUICK_S:
            self._outage = error.message, now_s()

    def declare(self, queue: str, arguments: Mapping[str, Any]) -> None:
        """Check the arguments of a stored queue, and record them. This needs no node."""
        if unsupported := [name for name in _UNSUPPORTED if arguments.get(name) is not None]:
            raise ChannelError(
                f"queue {queue!r} has the argument {unsupported[0]}, which ChronosDB does not"
                " support; remove it. Tasks can have `expires`, and rejected ones become dead letters"
            )
        self.queues.declare(queue, int(arguments.get("x-max-priority") or 0))

    def keep(self, mailbox: Mailbox) -> bool:
        """Turn a temporary queue into a stored one, because it is being used for tasks.

        Return False, and do nothing, if it has only fanout bindings, as a `Broadcast` queue does.
        """
        if mailbox.bindings and all(one.kind == "fanout" for one in mailbox.bindings):
            return False
        self.declare(mailbox.name, mailbox.arguments)
        self.unstored |= mailbox.bindings
        if not is_offline():
            self.queues.create(mailbox.name, 0)
            self._store_bindings()
        self.mailboxes.delete(mailbox.name)
        return True

    def _store_bindings(self) -> None:
        for binding in list(self.unstored):
            self.bindings.add(binding)
            self.unstored.discard(binding)

    def publish(self, envelope: Envelope, send_id: str, *, mandatory: bool) -> None:
        """Route a message and store it.

        Raises:
            ChannelError: no queue is bound for it. That is no error for a transient message that is
                neither a task nor `mandatory`, such as an event for monitors.
        """
        if not envelope.exchange:
            self._publish_to(envelope.routing_key, envelope, send_id)
            return
        if ids := revoked_ids(envelope):
            self._tell_workers(ids, envelope, send_id)
            self._publish_through_exchange(envelope, send_id, mandatory=mandatory)
            self.revocations.withdraw(self._topics_of_tasks(), ids)
        else:
            self._publish_through_exchange(envelope, send_id, mandatory=mandatory)

    def _tell_workers(self, ids: list[str], envelope: Envelope, send_id: str) -> None:
        """Note and broadcast a revocation, before the slower work on the bindings and the queues.

        A worker that starts between the two must not miss both. So either the notes come first, or
        an announcement follows them, on which every worker reads them.
        """
        if is_offline():
            self.revocations.note(ids)
        elif len(ids) < _MANY_REVOKED:
            self.revocations.note(ids)
            self.mailboxes.send_early(envelope, send_id)
        else:
            self.mailboxes.send_early(envelope, send_id)
            self.revocations.note(ids)
            with suppress(NotFound, AuthError):  # Workers also read the notes periodically.
                self.bindings.announce(self.names.revoked)

    def _publish_through_exchange(
        self, envelope: Envelope, send_id: str, *, mandatory: bool
    ) -> None:
        exchange = envelope.exchange
        transient = envelope.is_transient or not self.exchanges.get(exchange, Exchange()).durable
        optional = transient and envelope.task_id is None and not mandatory
        if envelope.task_id is not None:
            for mailbox in self.mailboxes.matching(exchange, envelope.routing_key):
                self.keep(mailbox)
        diversion = current_diversion()
        if diversion is not None and diversion.is_offline and optional:
            (self.notices or self._offline_notices).add(Notice(envelope, send_id), may_wait=False)
        elif diversion is not None and diversion.is_offline and envelope.task_id is not None:
            self._route_offline(envelope, send_id, diversion)
        elif optional and self.notices is not None:
            self.notices.add(Notice(envelope, send_id))
        else:
            self._route(envelope, send_id, optional=optional)

    def send_notices(self, notices: Sequence[Notice]) -> None:
        """Route transient messages of one exchange. Those for temporary queues share a request."""
        self._store_bindings()
        bindings = self.bindings.of(notices[0].envelope.exchange, cached=True)
        broadcasts = []
        for notice in notices:
            for queue in targets(bindings, notice.envelope.routing_key):
                if queue:
                    self._put(queue, *notice)
                else:
                    broadcasts.append(notice)
        if broadcasts:
            self.mailboxes.send_all(broadcasts)

    @cached_property
    def _offline_notices(self) -> Notices:
        notices = Notices(self.send_notices)
        at_exit(notices.flush)
        return notices

    @cached_property
    def _impatient(self) -> SyncClient:
        """A second client with a short timeout, so that the outbox never waits long for a node."""
        return self._connect(timeout=_ASK_S)

    def close(self) -> None:
        """Close the clients, which otherwise stay open until exit."""
        self.db.close()
        if "_impatient" in vars(self):
            self._impatient.close()

    def _route(self, envelope: Envelope, send_id: str, *, optional: bool) -> None:
        """Store a message in each queue that the stored bindings of its exchange select."""
        self._store_bindings()
        bindings = self.bindings.of(envelope.exchange, cached=optional)
        self._put_all(targets(bindings, envelope.routing_key), envelope, send_id, optional=optional)

    def _route_offline(self, envelope: Envelope, send_id: str, diversion: Diversion) -> None:
        """Route a task for the outbox, or leave that to the relay if no node answers at once.

        In that case the row carries a `Route` with the bindings and queues that this process knows.
        """
        exchange = envelope.exchange
        routing_key = envelope.routing_key
        own = [binding for binding in list(self.unstored) if binding.exchange == exchange]
        if now_s() >= self._unasked_until_s:
            try:
                stored = Bindings(self._impatient, self.names.bindings).of(exchange)
            except ChronosError as error:
                if not error.retryable:
                    raise
                self._unasked_until_s = now_s() + _UNASKED_S
            else:
                queues = targets([*stored, *own], routing_key)
                self._put_all(queues, envelope, send_id, optional=False)
                return
        priority = envelope.properties.get("priority")
        places = {
            queue: (self.queues.priorities(queue).band(priority), self.queues.layouts.of(queue))
            for queue in {"", *self.queues.declared, *self.queues.layouts.queues}
        }
        places = {name: one for name, one in places.items() if not name or one != places[""]}
        route = Route(self._prefix, exchange, routing_key, targets(own, routing_key), places)
        event = blind_event(envelope, send_id, replaces_any=self._replaces_any)
        event["meta"] |= route.header()
        assert diversion.publish_unrouted is not None
        diversion.publish_unrouted(self.names.bindings, **event)

    def _put_all(
        self, queues: list[str], envelope: Envelope, send_id: str, *, optional: bool
    ) -> None:
        if not (queues or optional):
            raise ChannelError(unbound(envelope.exchange, envelope.routing_key))
        for queue in queues:
            self._put(queue, envelope, send_id)

    def _put(self, queue: str, envelope: Envelope, send_id: str) -> None:
        """Store a message in one queue, or pass it to the current diversion if it is a task.

        The queue "" stands for the temporary queues of the message's exchange.
        """
        diversion = current_diversion()
        if diversion is not None and envelope.task_id is not None:
            topic = (
                self.queues.topic_for(queue, envelope, create=not diversion.is_offline)
                if queue
                else self._broadcast_topic(envelope.exchange, create=not diversion.is_offline)
            )
            event = blind_event(envelope, send_id, replaces_any=self._replaces_any)
            if diversion.is_offline:
                event["layout"] = self.queues.layouts.of(queue)
            diversion.publish(topic, **event)
        elif diversion is not None and envelope.is_old_task:
            raise ChannelError("beat and the outbox need task_protocol = 2; the task was not sent")
        elif queue:
            envelope = self.revocations.applied_to(envelope)
            self.queues.put(queue, envelope, send_id, replaces_any=self._replaces_any)
        else:
            self.mailboxes.send(envelope, send_id)

    def _broadcast_topic(self, exchange: str, *, create: bool) -> str:
        return self.mailboxes.create(exchange) if create else self.names.broadcast(exchange)

    def _refresh(self) -> None:
        self.queues.refresh()
        self.revocations.load()

    def _topics_of_tasks(self) -> list[str]:
        """Return every topic that may hold a task: those of stored queues and of broadcasts."""
        bindings = self.bindings.of(None)
        broadcasts = {one.exchange for one in bindings if not one.queue}
        return [
            *self.queues.topics(*{one.queue for one in bindings if one.queue}),
            *(self.names.broadcast(one) for one in broadcasts if not one.endswith(".pidbox")),
        ]

    def _publish_to(self, queue: str, envelope: Envelope, send_id: str) -> None:
        """Store a message that has no exchange in the queue that its routing key names."""
        if not queue:
            raise ChannelError("the message has no exchange and no routing key, so it was not sent")
        mailbox = self.mailboxes.get(queue)
        if envelope.task_id is not None and mailbox is not None and not self.keep(mailbox):
            raise ChannelError(
                f"queue {queue!r} is temporary, so the task was not sent; send it to the exchange"
            )
        is_reply = (
            envelope.task_id is None
            and is_reply_queue(queue)
            and not self.queues.is_declared(queue)
            and (envelope.is_transient or not self.queues.exists(queue))
        )
        self._put("" if is_reply else queue, envelope, send_id)


#: The brokers of this process. The key includes the process id, because a forked child has none of
#: its parent's threads and needs a broker of its own.
_brokers: Final[dict[tuple[int, Settings, tuple[int, ...]], Broker]] = {}


def shared_broker(settings: Settings, steps: tuple[int, ...]) -> Broker:
    """Return this process's broker for the given settings and steps of priorities.

    A new one in a forked child takes over the parent's declarations, which kombu does not repeat.
    """
    key = os.getpid(), settings, steps
    if key not in _brokers:
        broker = Broker(settings, steps)
        for parent in [one for other, one in list(_brokers.items()) if other[1:] == key[1:]]:
            broker.exchanges |= parent.exchanges
            broker.unstored |= parent.unstored
            broker.queues.inherit(parent.queues)
        _brokers.setdefault(key, broker)
    return _brokers[key]
