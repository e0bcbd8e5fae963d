"""Temporary queues, for remote control, events and replies. They live in their process's memory.

Each exchange has one topic with a short retention for its temporary queues. Each process that
listens tails that topic once, and matches the messages against its own bindings. So a new worker or
reply queue adds nothing to the cluster's metadata.
"""

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

from chronosdb.client import ChronosError, ConnectionLost, Event, NotFound, ReplayedEvent, Seams
from chronosdb.client.sync import SyncClient, SyncTail
from chronosdb.contrib.celery.bindings import Binding, Bindings
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import Names
from chronosdb.contrib.celery.notices import Notice
from chronosdb.contrib.celery.runtime import new_lock, now_s, sleep, start_daemon
from chronosdb.contrib.celery.storing import store
from chronosdb.contrib.celery.topics import ensure_topic, or_create

log: Final = logging.getLogger("chronosdb.celery")

_SETTINGS: Final = {"retention_ms": 600_000, "dedup_window_ms": 600_000}
#: The most bytes of unread payloads in one queue. Beyond this, the oldest are discarded.
MAILBOX_BYTES: Final = 32 * 1024 * 1024
#: How long a queue without `x-expires` outlives its last use.
_EXPIRES_S: Final = 60.0
#: How often a listener looks for expired queues.
_SWEEP_S: Final = 5.0
#: How far this machine's clock may be ahead of the node's.
_CLOCK_ERROR_MS: Final = 60_000


class Mailbox:
    """One temporary queue."""

    def __init__(self, name: str, arguments: Mapping[str, Any]) -> None:
        self.name = name
        self.arguments = arguments
        self.bindings: set[Binding] = set()
        #: Set if messages can no longer arrive.
        self.failure: str | None = None
        expires_ms = arguments.get("x-expires")
        self._expires_s: float = _EXPIRES_S if expires_ms is None else expires_ms / 1000
        self._used_s = now_s()
        self._payloads: deque[bytes] = deque()
        self._nbytes = 0
        self._overflowed = False
        self._consumers: list[Callable[[], None]] = []
        self._lock = new_lock()

    def __len__(self) -> int:
        return len(self._payloads)

    @property
    def expired(self) -> bool:
        """Whether the queue has no consumer, and was not used lately."""
        return not self._consumers and now_s() > self._used_s + self._expires_s

    def touch(self) -> None:
        """Record a use of the queue."""
        self._used_s = now_s()

    def attach(self, wake: Callable[[], None]) -> None:
        """Add a consumer, and call `wake` whenever a message arrives."""
        with self._lock:
            self._consumers.append(wake)
        wake()

    def detach(self, wake: Callable[[], None]) -> None:
        """Remove a consumer."""
        with self._lock:
            self._consumers.remove(wake)
            self.touch()

    def put(self, payload: bytes, *, front: bool = False) -> None:
        """Add a message."""
        with self._lock:
            (self._payloads.appendleft if front else self._payloads.append)(payload)
            self._nbytes += len(payload)
            while self._nbytes > MAILBOX_BYTES:
                self._nbytes -= len(self._payloads.popleft())
                if not self._overflowed:
                    log.warning("queue %r is full, so its oldest messages are discarded", self.name)
                self._overflowed = True
            self._wake()

    def take(self) -> bytes | None:
        """Remove the oldest message. If there is none and none can come, raise ConnectionLost."""
        with self._lock:
            if self._payloads:
                self._nbytes -= len(payload := self._payloads.popleft())
                return payload
            self._overflowed = False
        if self.failure is not None:
            raise ConnectionLost(f"queue {self.name!r} has ended: {self.failure}")
        return None

    def purge(self) -> int:
        """Discard all messages, and return their number."""
        with self._lock:
            count = len(self._payloads)
            self._payloads = deque()
            self._nbytes = 0
        return count

    def fail(self, reason: str) -> None:
        """Make the consumers reconnect, so that they declare the queue again."""
        with self._lock:
            self.failure = reason
            self._wake()

    def _wake(self) -> None:
        for wake in self._consumers:
            wake()


class Mailboxes:
    """The temporary queues of one process, and a listening thread for each of their exchanges."""

    def __init__(self, db: SyncClient, names: Names, bindings: Bindings) -> None:
        self._db = db
        self._names = names
        self._bindings = bindings
        self._by_name: dict[str, Mailbox] = {}
        self._listening: set[str] = set()
        #: For each exchange that `bind_soon` is still waiting to listen to: the time from which its
        #: messages must be replayed.
        self._missed_since_ms: dict[str, int] = {}
        #: `_lock` is held while `bind` waits for a node. `_names_lock` is never held during a
        #: request.
        self._lock = new_lock()
        self._names_lock = new_lock()

    def get(self, queue: str) -> Mailbox | None:
        """Return a temporary queue, if this process has it."""
        return self._by_name.get(queue)

    def matching(self, exchange: str, routing_key: str) -> list[Mailbox]:
        """Return this process's temporary queues that a message is routed to."""
        return [
            mailbox
            for mailbox in list(self._by_name.values())
            if any(
                one.exchange == exchange and one.matches(routing_key) for one in mailbox.bindings
            )
        ]

    def declare(self, queue: str, arguments: Mapping[str, Any]) -> Mailbox:
        """Create a temporary queue unless it exists, and return it."""
        with self._names_lock:
            mailbox = self._by_name.setdefault(queue, Mailbox(queue, arguments))
            mailbox.touch()
        return mailbox

    def delete(self, queue: str) -> None:
        """Delete a temporary queue."""
        with self._names_lock:
            self._by_name.pop(queue, None)

    def bind(self, mailbox: Mailbox, binding: Binding) -> None:
        """Route every matching message that is sent from now on to a queue."""
        exchange = binding.exchange
        with self._lock, ExitStack() as stack:
            if exchange not in self._listening:
                topic = self.create(exchange)
                if exchange:
                    self._bindings.add(Binding(exchange))
                tail = stack.enter_context(self._db.tail(topic))
                missed = self._missed(topic, exchange)
                mailbox.bindings = mailbox.bindings | {binding}
                listen = partial(self._listen, exchange, tail, stack.pop_all(), missed)
                start_daemon(listen, "chronosdb-celery")
                self._listening.add(exchange)
            mailbox.bindings = mailbox.bindings | {binding}

    def bind_soon(self, mailbox: Mailbox, binding: Binding) -> None:
        """Do what `bind` does, but wait for a node in a background thread.

        The messages that are sent meanwhile are replayed once a node answers.
        """
        exchange = binding.exchange
        mailbox.bindings = mailbox.bindings | {binding}
        with self._names_lock:  # The listener ends only if it finds no binding under this lock.
            if exchange in self._listening or exchange in self._missed_since_ms:
                return
        self._missed_since_ms[exchange] = Seams().now_ms() - _CLOCK_ERROR_MS

        def bind() -> None:
            while exchange in self._missed_since_ms:
                try:
                    self.bind(mailbox, binding)
                except ChronosError as error:
                    if not error.retryable:
                        log.warning("queue %r receives nothing: %s", mailbox.name, error.message)
                        break
                    sleep(_SWEEP_S)
                else:
                    break
            self._missed_since_ms.pop(exchange, None)

        start_daemon(bind, "chronosdb-celery")

    def _missed(self, topic: str, exchange: str) -> list[ReplayedEvent]:
        """Return the messages for this process that it has missed since `bind_soon`, if any."""
        if (since_ms := self._missed_since_ms.get(exchange)) is None:
            return []
        events = self._db.replay(topic, by="fired", start=since_ms)
        missed = [event for event in events if self._receivers(exchange, event)]
        self._missed_since_ms.pop(exchange, None)
        return missed

    def create(self, exchange: str) -> str:
        """Create an exchange's topic unless it exists, and return its name."""
        ensure_topic(self._db, topic := self._names.broadcast(exchange), _SETTINGS)
        return topic

    def send(self, envelope: Envelope, send_id: str) -> None:
        """Send a message to the temporary queues of all processes."""
        topic = self._names.broadcast(envelope.exchange)
        send = partial(store, self._db, topic, envelope, send_id)
        or_create(send, partial(self.create, envelope.exchange))

    def send_early(self, envelope: Envelope, send_id: str) -> None:
        """Do as `send` if any process has ever listened. A later `send` then adds nothing."""
        with suppress(NotFound):
            store(self._db, self._names.broadcast(envelope.exchange), envelope, send_id)

    def send_all(self, notices: Sequence[Notice]) -> None:
        """Do as `send` for messages of one exchange that are not tasks."""
        exchange = notices[0].envelope.exchange
        events = [
            Event(payload=envelope.encode().encode(), message_id=send_id)
            for envelope, send_id in notices
        ]
        send = partial(self._db.publish_many, self._names.broadcast(exchange), events)
        or_create(send, partial(self.create, exchange))

    def _listen(
        self, exchange: str, tail: SyncTail, stack: ExitStack, missed: list[ReplayedEvent]
    ) -> None:
        """In a thread: pass an exchange's messages to its queues, for as long as it has queues.

        The `missed` messages go first, and are skipped if the tail repeats them. After an error, the
        queues are deleted and fail, so that their consumers declare them again.
        """
        for earlier in missed:
            self._route(exchange, earlier)
        routed = {(one.partition, one.offset) for one in missed}
        sweep_s = now_s() + _SWEEP_S
        with stack:
            try:
                while True:
                    event = tail.receive(_SWEEP_S)
                    if event is not None and (event.partition, event.offset) not in routed:
                        self._route(exchange, event)
                    if now_s() >= sweep_s:
                        if not self._sweep(exchange):
                            return
                        sweep_s = now_s() + _SWEEP_S
            except ChronosError as error:
                with self._lock:
                    self._listening.remove(exchange)
                    for mailbox in self._bound(exchange):
                        self.delete(mailbox.name)
                        mailbox.fail(error.message)

    def _route(self, exchange: str, event: ReplayedEvent) -> None:
        for mailbox in self._receivers(exchange, event):
            mailbox.put(event.payload)

    def _receivers(self, exchange: str, event: ReplayedEvent) -> list[Mailbox]:
        try:
            routing_key = str(Envelope.decode(event.payload).routing_key)
        except ValueError as error:
            log.warning("event %r of exchange %r is skipped: %s", event.message_id, exchange, error)
            return []
        return self.matching(exchange, routing_key)

    def _sweep(self, exchange: str) -> bool:
        """Delete the expired queues, and return whether the exchange still has any."""
        with self._lock, self._names_lock:
            self._by_name = {name: one for name, one in self._by_name.items() if not one.expired}
            if not self._bound(exchange):
                self._listening.remove(exchange)
            return exchange in self._listening

    def _bound(self, exchange: str) -> list[Mailbox]:
        return [
            mailbox
            for mailbox in list(self._by_name.values())
            if any(binding.exchange == exchange for binding in mailbox.bindings)
        ]
