"""What each message of a client does.

A request that only has to be queued (publish, ack) costs no task: its outcome is a callback that sends
the reply. The few that wait for others leave work for a task of their own; what the next message may be
about is done before.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from chronosdb.node.api.admin_requests import AdminRequests
from chronosdb.node.api.cluster_requests import Administration, ClusterRequests
from chronosdb.node.api.pending_requests import PendingRequests
from chronosdb.node.api.schedule_requests import ScheduleRequests
from chronosdb.node.api.topic_requests import TopicRequests
from chronosdb.node.backup.exporter import Exporter
from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.admin import GroupAdmin
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.redrive import Redrive
from chronosdb.node.groups.subscription import Subscription
from chronosdb.node.monitoring.stats import Stats
from chronosdb.node.partition.partition import Found, Partition
from chronosdb.node.partition.runs import decode_runs
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.partition.writing.proposals import Outcome, Placement
from chronosdb.node.replay.streams import Replays, Spawn
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.clock import Clock
from chronosdb.node.schedules.schedules import Schedules
from chronosdb.wal import WalError
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotFound, ProtocolError
from chronosdb.wire.limits import MAX_TIME_MS, PROTOCOL_VERSION

logger = logging.getLogger(__name__)

_WITHOUT_REPLY: Final = (m.Hello, m.Credit, m.ReplayCredit, m.ReplayEnd)
#: What needs a partition at once.
_WITH_PARTITION: Final = (m.Publish, m.Get, m.Change, m.Replay)

#: What waits for others, to be done in a task.
Work = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Services:
    """What requests are served from; one for all connections of a node."""

    broker: Broker
    consumers: Consumers
    groups: GroupAdmin
    schedules: Schedules
    stats: Stats
    clock: Clock
    welcome: Callable[[], m.Welcome]
    administration: Administration
    exporter: Exporter


class Requests:
    """The requests of one connection."""

    def __init__(
        self,
        services: Services,
        send: Callable[[m.Message], None],
        has_capacity: Callable[[], bool],
        spawn: Spawn,
    ) -> None:
        self._services = services
        self._broker = services.broker
        self._send = send
        self._has_capacity = has_capacity
        #: What the client calls itself.
        self._client = ""
        #: Invariant: every member here has joined or is about to; `leave` takes all of them out.
        self._subscriptions: dict[int, Subscription] = {}
        self._topics = TopicRequests(services.broker, services.schedules, send, self._answer)
        self._replays = Replays(services.broker, send, has_capacity, spawn)
        #: Bytes of publishes that are queued and not answered.
        self.inflight_bytes = 0
        #: Requests that were not answered yet.
        self.unanswered = 0
        #: The client keeps its connection alive, and would be heard if it were there.
        self.pinged = False
        #: What to do with each message; some leave work.
        self._handlers: dict[type, Callable[[Any], Work | None]] = {
            m.Hello: self._hello,
            m.Ping: self._ping,
            m.Publish: self._publish,
            m.Get: self._get,
            m.Change: self._change,
            m.Ack: self._ack,
            m.Nack: self._nack,
            m.Extend: self._extend,
            m.Credit: self._credit,
            m.Recall: self._recall,
            m.Unsubscribe: self._unsubscribe,
            **self._topics.quick_handlers(),
            m.Replay: self._replay,
            m.ReplayCredit: self._replays.credit,
            m.ReplayEnd: self._replays.end,
            m.Subscribe: self._subscribe,
            **_as_work(
                {
                    **self._topics.handlers(),
                    m.Stats: self._stats,
                    **ClusterRequests(services.administration, self._answer).handlers(),
                    **services.exporter.handlers(self._answer),
                    **PendingRequests(services.broker, self._answer).handlers(),
                    **ScheduleRequests(services.schedules, self._answer).handlers(),
                    **AdminRequests(
                        services.groups, Redrive(services.broker, services.consumers), self._answer
                    ).handlers(),
                }
            ),
        }

    def is_first_use(self, message: m.Message) -> bool:
        """Whether `message` needs partitions at once that are yet to `begin`."""
        return isinstance(message, _WITH_PARTITION) and bool(
            self._broker.unopened(message.topic, message.partition)
        )

    async def begin(self, message: m.Message) -> None:
        """Have the partitions opened that `message` is about; what is in the way it will be told."""
        topic, partition = getattr(message, "topic", None), getattr(message, "partition", None)
        with suppress(ChronosError):
            await self._broker.ensure_open(topic or "", partition)

    def act(self, message: m.Message) -> Work | None:
        """Do what `message` asks, or return what of it is left for a task; errors become replies.

        Raises:
            ProtocolError: a Hello of another protocol version.
        """
        handler = self._handlers.get(type(message))
        if handler is None:
            return None
        if not isinstance(message, _WITHOUT_REPLY):
            self.unanswered += 1
        try:
            work = handler(message)
        except (ChronosError, WalError) as error:
            if isinstance(message, m.Hello):
                raise
            self._fail(message, error)
            return None
        return None if work is None else partial(self._finish, message, work)

    async def _finish(self, message: m.Message, work: Work) -> None:
        await self.begin(message)
        try:
            await work()
        except (ChronosError, WalError) as error:
            self._fail(message, error)

    def wake(self) -> None:
        """There is room for deliveries again."""
        for subscription in self._subscriptions.values():
            subscription.wake()
        self._replays.wake()

    def leaders_changed(self, topics: frozenset[str]) -> None:
        """Other nodes lead partitions of these topics now."""
        self._topics.leaders_changed(topics)

    def leave(self) -> None:
        """The client is gone: its leases go to others."""
        for subscription in self._subscriptions.values():
            self._services.consumers.leave(subscription)
        self._subscriptions.clear()

    def _hello(self, message: m.Hello) -> None:
        if message.version != PROTOCOL_VERSION:
            raise ProtocolError(
                f"protocol version {message.version}; this node speaks {PROTOCOL_VERSION}"
            )
        self._client = message.client
        self._send(self._services.welcome())

    def _ping(self, message: m.Ping) -> None:
        self.pinged = True
        self._answer(m.Pong(message.request, self._services.clock.now_ms()))

    def _publish(self, message: m.Publish) -> None:
        batch = EventBatch(message.batch)
        batch.check_limits()
        nbytes = len(batch.blob)

        def stored(outcome: Placement | ChronosError) -> None:
            self.inflight_bytes -= nbytes
            if isinstance(outcome, ChronosError):
                self._fail(message, outcome)
            else:
                self._answer(_published(message.request, outcome))

        partition = self._partition(message)
        partition.publish(batch, stored, message.acks)
        self._topics.follow(message.topic)
        self.inflight_bytes += nbytes

    def _get(self, message: m.Get) -> Work | None:
        partition = self._partition(message)
        found = partition.find(message.message_id)
        if found is None:
            self._answer(m.GetReply(message.request, ""))
            return None
        if (cached := partition.events.cached.event(found.offset)) is not None:
            self._answer(_get_reply(message.request, found, cached))
            return None

        async def read() -> None:
            event = await partition.events.one(found.offset)
            self._answer(_get_reply(message.request, found, event))

        return read

    def _change(self, message: m.Change) -> None:
        if message.due_ms is not None and message.due_ms > MAX_TIME_MS:
            raise InvalidArgument(f"schedule_ts {message.due_ms} is after {MAX_TIME_MS} ms")

        def told(outcome: Change | ChronosError) -> None:
            if isinstance(outcome, ChronosError):
                self._fail(message, outcome)
            else:
                self._answer(m.Changed(message.request, outcome))

        self._partition(message).change(message.message_id, message.due_ms, told)

    def _partition(self, message: m.Publish | m.Get | m.Change) -> Partition:
        return self._broker.partition(message.topic, message.partition, message.partitions)

    def _ack(self, message: m.Ack) -> None:
        subscription = self._subscription(message.subscription)
        partition = self._broker.partition(subscription.topic, message.partition)
        runs, told = decode_runs(message.runs), self._done(message)
        partition.dispatcher.ack(subscription.group, runs, told, message.since_ms)

    def _nack(self, message: m.Nack) -> None:
        subscription = self._subscription(message.subscription)
        partition = self._broker.partition(subscription.topic, message.partition)
        partition.dispatcher.nack(
            subscription.group,
            subscription,
            message.position,
            message.attempt,
            delay_ms=message.delay_ms,
            reason=message.reason,
            outcome=self._done(message),
        )

    def _extend(self, message: m.Extend) -> None:
        subscription = self._subscription(message.subscription)
        partition = self._broker.partition(subscription.topic, message.partition)
        runs = decode_runs(message.runs)
        partition.dispatcher.extend(
            subscription.group, subscription, runs, message.attempt, message.extend_ms
        )
        self._answer(m.Done(message.request))

    def _credit(self, message: m.Credit) -> None:
        subscription = self._subscriptions.get(message.subscription)
        if subscription is not None:  # credit may cross an Unsubscribe on its way
            subscription.grant(message.credits)

    def _recall(self, message: m.Recall) -> None:
        subscription = self._subscriptions.get(message.subscription)
        taken = 0 if subscription is None else subscription.recall(message.credits)
        self._answer(m.Recalled(message.request, taken))

    def _unsubscribe(self, message: m.Unsubscribe) -> None:
        subscription = self._subscriptions.pop(message.subscription, None)
        if subscription is not None:
            self._services.consumers.leave(subscription)
        self._answer(m.Done(message.request))

    def _replay(self, message: m.Replay) -> None:
        self._answer(self._replays.open(message))

    def _subscribe(self, message: m.Subscribe) -> Work:
        number = message.subscription
        if number in self._subscriptions:
            raise Conflict(f"this connection has a subscription {number} already")
        member_id = self._services.consumers.next_member_id()
        subscription = Subscription(
            member_id, message, self._client, self._send, self._has_capacity
        )
        # Before it has joined: an Unsubscribe may be right behind, and must find it.
        self._subscriptions[number] = subscription
        self._topics.follow(message.topic)
        return partial(self._join, subscription, self._done(message))

    async def _join(self, subscription: Subscription, joined: Outcome) -> None:
        try:
            await self._services.consumers.join(subscription, joined)
        except (ChronosError, WalError):
            # It may have been ended meanwhile, and its number be another's.
            if self._subscriptions.get(subscription.subscription) is subscription:
                del self._subscriptions[subscription.subscription]
            raise

    async def _stats(self, message: m.Stats) -> None:
        self._answer(m.StatsReply(message.request, await self._services.stats.read()))

    def _subscription(self, number: int) -> Subscription:
        subscription = self._subscriptions.get(number)
        if subscription is None or not subscription.joined:
            raise NotFound(f"this connection has no subscription {number}")
        return subscription

    def _answer(self, reply: m.Message) -> None:
        """Send the one reply that each request has."""
        self.unanswered -= 1
        self._send(reply)

    def _done(self, message: Any) -> Outcome:
        def told(error: ChronosError | None) -> None:
            if error is None:
                self._answer(m.Done(message.request))
            else:
                self._fail(message, error)

        return told

    def _fail(self, message: Any, error: ChronosError | WalError) -> None:
        if isinstance(error, WalError):
            logger.warning("a request failed in the log: %s", error)
            error = errors.from_log_error(error)
        self._answer(
            m.Failed(message.request, error.code, error.message, error.retryable, error.details)
        )


def _as_work(
    handlers: Mapping[type, Callable[[Any], Awaitable[None]]],
) -> dict[type, Callable[[Any], Work]]:
    """Handlers that do nothing at once: all of it is left for a task."""
    return {kind: partial(partial, handler) for kind, handler in handlers.items()}


def _get_reply(request: int, found: Found, event: Slice) -> m.GetReply:
    one = event.stored.batch.select([event.start])
    if found.moved_ms is not None:
        one = one.with_due(found.moved_ms.to_bytes(8, "little", signed=True))
    published_ms = event.stored.published_at(event.start)
    return m.GetReply(request, found.state, found.offset, published_ms, one.blob)


def _published(request: int, placement: Placement) -> m.Published:
    if placement.offsets is None:
        return m.Published(request, placement.first_offset)
    assert placement.duplicates is not None
    offsets = array("q", placement.offsets).tobytes()
    return m.Published(request, placement.first_offset, offsets, bytes(placement.duplicates))
