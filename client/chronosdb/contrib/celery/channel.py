"""The AMQP operations that kombu expects of a channel."""

import logging
import os
import sys
from collections.abc import Callable, Iterable
from functools import partial, wraps
from itertools import count
from typing import Any, Final, NamedTuple, NoReturn, TypeAlias, cast

from kombu.exceptions import ChannelError
from kombu.message import Message
from kombu.transport.base import StdChannel, to_rabbitmq_queue_arguments  # type: ignore[attr-defined]

from chronosdb.client import ChronosError, ConnectionLost
from chronosdb.contrib.celery.bindings import Binding
from chronosdb.contrib.celery.broker import Broker, Exchange
from chronosdb.contrib.celery.consumers import Consumer
from chronosdb.contrib.celery.continuation import for_errbacks, is_sending_task, may_be_continuation
from chronosdb.contrib.celery.diversion import is_offline
from chronosdb.contrib.celery.early_acks import EarlyAcks
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.internals import is_migration, is_task_consumer, mark_revoked
from chronosdb.contrib.celery.leases import RECEIVED, Ending, Lease, Leases
from chronosdb.contrib.celery.mailboxes import Mailbox
from chronosdb.contrib.celery.migration import DelayedTask, delayed_tasks, restore_route
from chronosdb.contrib.celery.names import is_reply_queue, is_temporary
from chronosdb.contrib.celery.notices import Notices
from chronosdb.contrib.celery.refusals import refusal, rejection_reason
from chronosdb.contrib.celery.runtime import new_id, now_s
from chronosdb.contrib.celery.stops import check_retry
from chronosdb.contrib.task_identity import split_band

log: Final = logging.getLogger("chronosdb.celery")


EXCHANGE_TYPES: Final = frozenset({"direct", "topic", "fanout"})
#: The property that identifies a publish. kombu passes the same properties again when it retries.
_SEND_ID: Final = "chronosdb_send_id"
#: How long `basic_get` waits for a message that it has seen in the queue.
_GET_S: Final = 2.0
#: A forked child keeps its parent's `Leases` here. If they were garbage collected, that would end
#: the parent's subscriptions.
_parents_leases: Final[list[Leases]] = []


_Unacked: TypeAlias = Lease | DelayedTask | Callable[[], None]


class Declared(NamedTuple):
    """The response to a queue's declaration."""

    queue: str
    message_count: int
    consumer_count: int = 0


def _noting_outages[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate a method to report its failures to the broker; see `Broker.check`."""

    @wraps(method)
    def noting(self: Channel, *arguments: Any, **options: Any) -> Any:
        started_s = now_s()
        try:
            return method(self, *arguments, **options)
        except ChronosError as error:
            self.broker.note_failure(error, started_s)
            raise

    return cast("Method", noting)


class Channel(StdChannel):
    """A set of consumers with one prefetch count. Use it from one thread, or from greenlets."""

    def __init__(self, connection: Any, channel_id: int) -> None:
        #: The transport, or None once the channel is closed.
        self.connection = connection
        self.channel_id = channel_id
        self._wake = connection.wake
        self._shared_broker: Callable[[], Broker] = connection.broker
        self._tags = count(1)
        #: The names of the temporary queues declared here, so that an expired one is not mistaken
        #: for a stored queue.
        self._temporary: set[str] = set()
        #: The consumers inherited from a parent process. They start again when this one asks for
        #: messages.
        self._inherited: dict[str, Consumer] = {}
        strategy = connection.client.transport_options.get("queue_order_strategy")
        self._queues_in_order = strategy == "priority"
        #: Whether the stories of failed tasks get their messages and tracebacks.
        self.stores_tracebacks = bool(connection.client.transport_options.get("store_tracebacks"))
        self._open()

    def _open(self) -> None:
        """Create the state that belongs to one process."""
        self._process = os.getpid()
        self._broker = self._shared_broker()
        self._leases = Leases(self._broker.db, self._wake)
        self._early_acks: EarlyAcks | None = None
        self._consumers: dict[str, Consumer] = {}
        #: The message that a consumer's callback is being given.
        self._receiving: Lease | None = None
        #: The messages not yet acked, by delivery tag: the lease of one from a stored queue, a task
        #: that is being migrated, or the function that requeues one from a temporary queue.
        self._unacked: dict[str, _Unacked] = {}
        #: The topics of the bands that existed when the consumers last subscribed.
        self._bands = self._broker.queues.bands

    @property
    def broker(self) -> Broker:
        """This process's broker. The first use after a fork detaches the channel from the parent."""
        if self._process != os.getpid():
            _parents_leases.append(self._leases)
            self._inherited |= self._consumers
            self._open()
        return self._broker

    def close(self) -> None:
        """Cancel the consumers, and requeue the messages that were not acked."""
        connection, self.connection = self.connection, None
        if connection is None:
            return
        connection.close_channel(self)
        if self._process == os.getpid():  # The subscriptions of a parent process are its own.
            if self._early_acks is not None:
                self._early_acks.close()
            try:
                self._leases.close()
            finally:
                for tag in list(self._consumers):
                    self.basic_cancel(tag)
                self._unacked.clear()

    # ---- exchanges and queues ----------------------------------------------------------------

    def exchange_declare(
        self,
        exchange: str = "",
        type: str = "direct",  # noqa: A002 - kombu's name
        durable: bool = False,
        passive: bool = False,
        **_: Any,
    ) -> None:
        """Record an exchange's type. It is stored with the exchange's bindings."""
        if passive:
            if exchange not in self.broker.exchanges and not self.broker.bindings.of(exchange):
                raise _not_found("exchange", exchange)
        elif (type or "direct") in EXCHANGE_TYPES:
            self.broker.exchanges[exchange] = Exchange(type or "direct", durable)
        else:
            raise ChannelError(
                f"exchange {exchange!r} has the type {type!r}; use direct, topic or fanout"
            )

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        """Delete an exchange's bindings."""
        for binding in self.broker.bindings.of(exchange):
            self.broker.bindings.remove(binding)
        self.broker.exchanges.pop(exchange, None)

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        """Add a `Queue`'s options to its arguments."""
        return to_rabbitmq_queue_arguments(arguments, **options)

    @_noting_outages
    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        arguments: dict[str, Any] | None = None,
        **flags: Any,
    ) -> Declared:
        """Create a queue unless it exists, and count its messages that are due."""
        broker = self.broker
        arguments = arguments or {}
        short_lived = bool(flags.get("exclusive") or flags.get("auto_delete") or not queue)
        queue = queue or f"amq.gen-{new_id()}"
        if passive:
            if (known := broker.mailboxes.get(queue)) is not None:
                return Declared(queue, len(known))
            if not broker.queues.topics(queue):
                raise _not_found("queue", queue)
        elif is_temporary(queue, short_lived=short_lived, arguments=arguments) and (
            broker.mailboxes.get(queue) is not None or not self._is_stored(queue)
        ):
            mailbox = broker.mailboxes.declare(queue, arguments)
            self._temporary.add(queue)
            if is_reply_queue(queue):
                bind = broker.mailboxes.bind_soon if is_offline() else broker.mailboxes.bind
                bind(mailbox, Binding("", "direct", queue, queue))
            return Declared(queue, len(mailbox))
        else:
            broker.declare(queue, arguments)
            if is_offline():  # The relay creates the queue.
                return Declared(queue, 0)
            broker.queues.create(queue, 0)
        return Declared(queue, broker.queues.size(queue, exact=passive))

    def _is_stored(self, queue: str) -> bool:
        """Tell whether a queue that looks temporary must be treated as a stored one."""
        queues = self.broker.queues
        if queues.is_declared(queue) or queue.endswith(".pidbox"):
            return queues.is_declared(queue)
        # No node can be asked. But a queue that is declared for a task would become a stored one
        # anyway.
        if is_offline():
            return is_sending_task() and not is_reply_queue(queue)
        return queues.exists(queue)

    @_noting_outages
    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        """Route an exchange's matching messages to a queue."""
        binding = self._binding(queue, exchange, routing_key)
        if (mailbox := self.broker.mailboxes.get(queue)) is not None:
            self.broker.mailboxes.bind(mailbox, binding)
        elif is_offline():
            self.broker.unstored.add(binding)
        else:
            self.broker.bindings.add(binding)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        """Undo `queue_bind`."""
        binding = self._binding(queue, exchange, routing_key)
        if (mailbox := self.broker.mailboxes.get(queue)) is not None:
            mailbox.bindings = mailbox.bindings - {binding}
        else:
            self.broker.bindings.remove(binding)

    def queue_purge(self, queue: str, **_: Any) -> int:
        """Discard a queue's waiting messages, and return their number."""
        mailbox = self.broker.mailboxes.get(queue)
        return self.broker.queues.purge(queue) if mailbox is None else mailbox.purge()

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> int:
        """Purge and unbind a queue. Its topics stay."""
        if self.broker.mailboxes.get(queue) is not None:
            self.broker.mailboxes.delete(queue)
            return 0
        if if_unused or if_empty:
            raise ChannelError("ChronosDB cannot delete a queue with if_unused or if_empty")
        for binding in self.broker.bindings.of(None):
            if binding.exchange and binding.queue == queue:
                self.broker.bindings.remove(binding)
        return self.broker.queues.purge(queue)

    def after_reply_message_received(self, queue: str) -> None:
        """Delete the queue that collected the replies to a control command."""
        self._temporary.discard(queue)
        self.broker.mailboxes.delete(queue)

    def _unsupported(self, *_: Any, **__: Any) -> NoReturn:
        raise NotImplementedError("ChronosDB has no bindings between exchanges, and no flow()")

    exchange_bind = exchange_unbind = flow = _unsupported

    def _binding(self, queue: str, exchange: str, routing_key: str) -> Binding:
        kind = self.broker.exchanges.get(exchange, Exchange()).kind
        return Binding(exchange, kind, routing_key or "", queue)

    # ---- publishing --------------------------------------------------------------------------

    def prepare_message(  # noqa: PLR0917 - kombu's signature
        self,
        body: str | bytes,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: dict[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> tuple[Envelope, str]:
        """Return the argument of `basic_publish`: the message, and the id of this publish."""
        given = {} if properties is None else properties
        send_id = given.get(_SEND_ID) or given.setdefault(_SEND_ID, new_id())
        kept = {"priority": priority or 0, **given}
        del kept[_SEND_ID]
        raw = body.encode() if isinstance(body, str) else bytes(body)
        return Envelope(raw, content_type, content_encoding, headers or {}, kept), send_id

    @_noting_outages
    def basic_publish(
        self,
        message: tuple[Envelope, str],
        exchange: str = "",
        routing_key: str = "",
        mandatory: bool = False,
        **_: Any,
    ) -> None:
        """Send a message, and return once it is on disk."""
        envelope, send_id = message
        envelope.exchange = exchange or ""
        envelope.routing_key = routing_key or ""
        try:
            check_retry(self.broker.db, envelope)
            restore_route(self.broker, envelope)
            self.broker.publish(envelope, send_id, mandatory=mandatory)
        except ChronosError as error:
            if error.retryable or not may_be_continuation():
                raise
            raise for_errbacks(error) from None

    # ---- consuming ---------------------------------------------------------------------------

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        """Limit the number of messages that are not acked."""
        if prefetch_size:
            raise ChannelError("ChronosDB does not limit prefetching by size; use prefetch_count")
        self._leases.set_prefetch(prefetch_count)

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Message], object],
        consumer_tag: str,
        **_: Any,
    ) -> None:
        """Have `drain_events` pass a queue's messages to `callback`."""
        self.connection.open_waker()
        broker = self.broker
        mailbox = broker.mailboxes.get(queue)
        control = None
        if is_task_consumer(callback):
            from chronosdb.contrib.celery.starts import check_starts  # noqa: PLC0415 - needs Celery

            control = None if no_ack else check_starts(callback)
            broker.notices = broker.notices or Notices(broker.send_notices)
            if mailbox is not None and broker.keep(mailbox):
                mailbox = None
        if mailbox is None and queue in self._temporary and not broker.queues.is_declared(queue):
            raise _not_found("queue", queue)
        place = len(self._consumers) if self._queues_in_order else 0
        delayed = (
            delayed_tasks(broker, queue) if mailbox is None and is_migration(callback) else None
        )
        consumer = Consumer(queue, callback, no_ack, mailbox, place, delayed, control)
        self._consumers[consumer_tag] = consumer
        if mailbox is not None:
            mailbox.attach(self._wake)
            return
        try:
            broker.revocations.load()
            broker.queues.create(queue, 0)
            if self.connection.creates_priorities:
                broker.queues.create_for_producers(queue)
            self._subscribe(consumer_tag, broker.queues.topics(queue))
        finally:
            broker.watch.add(self._wake)

    def _subscribe(self, tag: str, topics: Iterable[str]) -> None:
        """Subscribe a consumer to those of the topics that belong to its queue."""
        queues = self.broker.queues
        consumer = self._consumers[tag]
        rank = queues.priorities(consumer.queue).rank
        base = self.broker.names.queue(consumer.queue)
        bands = [band for name, band in map(split_band, topics) if name == base]
        for band in sorted(bands, key=rank):
            if not self._leases.has_feed(self.broker.names.queue(consumer.queue, band), tag):
                topic = queues.create(consumer.queue, band)
                self._leases.subscribe(topic, tag, (rank(band), consumer.place), consumer.control)

    def _catch_up(self) -> None:
        """Do the work that has accumulated since the last delivery.

        Restart the consumers inherited from a parent process, subscribe to new bands, and start the
        tasks whose early acks have been confirmed.
        """
        broker = self.broker
        while self._inherited:
            tag, (queue, callback, no_ack, mailbox, *_) = self._inherited.popitem()
            if mailbox is not None:
                own = broker.mailboxes.declare(queue, mailbox.arguments)
                for binding in mailbox.bindings:
                    broker.mailboxes.bind(own, binding)
            self.basic_consume(queue, no_ack, callback, tag)
        if (bands := broker.queues.bands) is not self._bands:
            for tag in [tag for tag, one in self._consumers.items() if one.mailbox is None]:
                self._subscribe(tag, bands)
            self._bands = bands
        if self._early_acks is not None:
            self._early_acks.report()

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        """Stop a consumer. Running tasks keep their messages."""
        self._inherited.pop(consumer_tag, None)
        consumer = self._consumers.pop(consumer_tag, None)
        if consumer is None or self._process != os.getpid():
            return
        if consumer.mailbox is None:
            self.broker.watch.remove(self._wake)
            self._leases.cancel(consumer_tag)
        else:
            consumer.mailbox.detach(self._wake)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Message | None:
        """Return a queue's next message, or None if it has none."""
        queues = self.broker.queues
        mailbox = self.broker.mailboxes.get(queue)
        if mailbox is not None:
            return self._from_mailbox(mailbox, no_ack=no_ack)
        topics = queues.topics(queue)
        rank = queues.priorities(queue).rank
        for topic in sorted(topics, key=lambda one: rank(topics[one])):
            while queues.waiting(topic) and (lease := self._leases.get(topic, _GET_S)):
                if (message := self._from_lease(lease, no_ack=no_ack)) is not None:
                    return message
        return None

    def deliver(self) -> bool:
        """Pass one message to its consumer, and return whether there was one."""
        self._catch_up()
        for consumer in list(self._consumers.values()):
            if consumer.mailbox is not None and (
                message := self._from_mailbox(consumer.mailbox, no_ack=consumer.no_ack)
            ):
                consumer.callback(message)
                return True
        while (lease := self._leases.next()) is not None:
            if lease.feed.tag not in self._consumers:  # It was cancelled during the poll.
                self._leases.requeue(lease)
                continue
            consumer = self._consumers[lease.feed.tag]
            is_migrated = consumer.delayed is not None
            if message := self._from_lease(lease, no_ack=consumer.no_ack, is_migrated=is_migrated):
                self._receiving = lease
                try:
                    consumer.callback(message)
                finally:
                    self._receiving = None
                if not self.connection or not self.connection.has_event_loop:
                    self._leases.flush()
                return True
        return self._deliver_delayed()

    def _deliver_delayed(self) -> bool:
        """Pass a task that is not due to `celery migrate`, and return whether there was one."""
        for consumer in self._consumers.values():
            if consumer.delayed is not None and (task := next(consumer.delayed, None)):
                self._unacked[tag := str(next(self._tags))] = task
                consumer.callback(self._message(task.envelope, tag, redelivered=False))
                return True
        return False

    def message_to_python(self, message: Message) -> Message:
        """Return the message, which is already decoded."""
        return message

    def start(self, delivery_tag: str, *, ack: bool) -> bool:
        """Return whether the task of a reserved message may start; see the module `starts`.

        With `ack`, the message is acked first. This is safe in any thread.
        """
        lease = self._unacked.get(delivery_tag)
        may_start = isinstance(lease, Lease) and self._leases.start(lease, ack=ack)
        if ack or not may_start:
            self._unacked.pop(delivery_tag, None)
        return may_start

    def start_pinned(self, task: str | None) -> None:
        """Note that a strategy runs its messages of a task, or of any; see the module `starts`."""
        self._leases.start_pinned(task)

    def start_acked(
        self, delivery_tag: str, then: Callable[[bool], None], began: Callable[[], bool]
    ) -> None:
        """Ack a reserved message without waiting, and call `then` with whether it may start.

        `then` is called on the worker's event loop. `began` tells whether the pool has been given
        the task; see `EarlyAcks.close`.
        """
        if isinstance(lease := self._unacked.pop(delivery_tag, None), Lease):
            if self._early_acks is None:
                self._early_acks = EarlyAcks(self.broker.db, self._leases, self._wake)
            self._early_acks.add(delivery_tag, lease, then, began)
        else:
            then(False)

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Acknowledge a message, and with `multiple` all earlier ones."""
        earlier = [one for one in self._unacked if int(one) < int(delivery_tag)] if multiple else []
        for tag in (*earlier, delivery_tag):
            if isinstance(held := self._settle(tag), Lease):
                self._leases.ack(held)
            elif isinstance(held, DelayedTask):
                held.remove()
        # A running event loop sends all the acks of its turn together.
        is_in_turn = self.connection.has_event_loop and self._leases.is_consuming
        # A worker acks a task that arrives revoked before it says why.
        is_unexplained = isinstance(held, Lease) and held is self._receiving and not held.ending
        if not (is_in_turn or is_unexplained):
            self._leases.flush()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Return a message to its queue, or else make it a dead letter."""
        held = self._settle(delivery_tag)
        if not isinstance(held, Lease):
            if requeue and callable(held):
                held()
        elif requeue:
            self._leases.requeue(held)
        else:
            self._leases.reject(held, rejection_reason(held.ending))
        self._leases.flush()

    def basic_recover(self, requeue: bool = False) -> None:  # noqa: ARG002 - both redeliver
        """Requeue all messages that were not acked."""
        for tag in list(self._unacked):
            self.basic_reject(tag, requeue=True)

    def _settle(self, tag: str) -> _Unacked | None:
        """Remove a message from the unacked ones, and return its lease or requeue function."""
        if self.connection is None:
            raise ConnectionLost("the channel is closed, so the message is delivered again")
        if self._early_acks is not None:
            self._early_acks.forget(tag)
        held = self._unacked.pop(tag, None)
        if isinstance(held, Lease) and held is self._receiving and held.feed.reserves:
            held.ending = held.ending or self._refusal(held)
        return held

    def _refusal(self, lease: Lease) -> Ending | None:
        """Describe the exception, if any, in whose handler a worker settles a new message."""
        error = sys.exc_info()[1]
        if lease.is_followed or not isinstance(error, Exception):
            return None
        return refusal(error, lease.task, has_details=self.stores_tracebacks)

    def _from_mailbox(self, mailbox: Mailbox, *, no_ack: bool) -> Message | None:
        if (payload := mailbox.take()) is None:
            return None
        tag = str(next(self._tags))
        if not no_ack:
            self._unacked[tag] = partial(mailbox.put, payload, front=True)
        return self._message(Envelope.decode(payload), tag, redelivered=False)

    def _from_lease(
        self, lease: Lease, *, no_ack: bool, is_migrated: bool = False
    ) -> Message | None:
        """Turn a leased event into a kombu message.

        Dead-letter it and return None if it is not one. Return None too if it may not start. If it
        `is_migrated`, keep a revoked task and return None, because another broker's worker would
        run it.
        """
        try:
            envelope = Envelope.decode(lease.event.payload)
        except ValueError as error:
            name = lease.event.message_id
            topic = lease.feed.topic
            log.warning("event %r of topic %r becomes a dead letter: %s", name, topic, error)
            self._leases.reject(lease, str(error))
            return None
        if not self._leases.hand_over(lease, envelope.headers.get("task")):
            return None
        times_ms = lease.event.published_ts, lease.event.schedule_ts + lease.event.lateness_ms
        envelope.revoked |= self.broker.revocations.is_noted(envelope, *times_ms)
        envelope.advance_to(lease.event.schedule_ts)  # The event may have been rescheduled.
        self._unacked[tag := str(next(self._tags))] = lease
        if envelope.revoked and is_migrated:
            log.warning("task %s is revoked, and is not migrated", envelope.task_id)
            return None
        if is_migrated:  # Its ack does not say that it has run.
            lease.ending = Ending("ignored", repeats_as="interrupted")
        if no_ack:
            self.basic_ack(tag)
        message = self._message(envelope, tag, redelivered=lease.event.attempt > 1)
        message.reservation = lease if lease.feed.reserves else None  # type: ignore[attr-defined]
        if lease.feed.reserves and isinstance(envelope.task_id, str):
            RECEIVED[envelope.task_id] = lease
        return message

    def _message(self, envelope: Envelope, tag: str, *, redelivered: bool) -> Message:
        """Build the kombu message for an envelope.

        If its task is revoked, tell the worker first.
        """
        if envelope.revoked:
            mark_revoked(envelope.task_id)
        route = {"exchange": envelope.exchange, "routing_key": envelope.routing_key}
        return Message(
            body=envelope.body,  # type: ignore[arg-type]
            delivery_tag=tag,
            content_type=envelope.content_type,
            content_encoding=envelope.content_encoding,
            delivery_info={**route, "redelivered": redelivered},
            properties=envelope.properties,
            headers=envelope.headers_for_worker,
            channel=self,
        )


def _not_found(kind: str, name: str) -> ChannelError:
    return ChannelError(f"NOT_FOUND - no {kind} {name!r}", (50, 10), f"{kind}.declare", 404)
