"""The state of a client session, and the helpers that its operations share."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeAlias

from chronosdb.node.api.access import Action, Kind, Permission, Policy, Principal, Resource
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.kafka.placing import KnownCounts
from chronosdb.node.groups.subscription import Subscription
from chronosdb.node.groups.tally import Tally
from chronosdb.node.metadata.feature_gate import require_level
from chronosdb.node.partition.partition import Partition
from chronosdb.node.replay.streams import Replays
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound

#: A completion callback.
type Done[T] = Callable[[T | ChronosError], None]
#: The slow part of a request. The caller must run it, and may do so alongside later requests.
Work: TypeAlias = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Sink:
    """The client connection to which a session sends delivered and replayed events."""

    #: Takes a `Deliver`, `Replayed`, `ReplayEnd` or `Closing` message without blocking.
    send: Callable[[m.Message], None]
    #: Output pauses when this returns False, and resumes on `Session.wake`.
    has_capacity: Callable[[], bool]
    #: Starts a background task.
    spawn: Callable[[Work], None]
    #: Called when `Session.stall_limits` may have changed.
    review_silence: Callable[[], None] | None = None


class BaseSession:
    """One principal, and the subscriptions and replays that it has open."""

    def __init__(
        self,
        backend: Backend,
        policy: Policy,
        principal: Principal,
        sink: Sink | None,
        *,
        prevalidated: bool,
    ) -> None:
        self.policy = policy
        self.principal = principal
        self.prevalidated = prevalidated
        #: Whether listings and bulk changes of a partition are forwarded to its leader. Native
        #: clients get `NotLeader` instead, and connect to the leader themselves.
        self.forwards = False
        #: The node's memory for output that clients have not read yet.
        self.output = backend.output
        self._backend = backend
        self._broker = backend.broker
        self._router = backend.broker.router
        self._sink = sink
        #: Invariant: each subscription has joined its group or is about to.
        self._subscriptions: dict[int, Subscription] = {}
        #: What gives up each open `AwaitEnd`, by its request number.
        self._waits: dict[int, Callable[[], None]] = {}
        self._known_counts: KnownCounts = {}
        self._tally = Tally(backend.consumers.tally)
        self._replays = (
            None
            if sink is None
            else Replays(self._broker, sink.send, sink.has_capacity, sink.spawn, backend.output)
        )

    def wake(self) -> None:
        """Resume subscriptions and replays once the client's connection can take more output."""
        for subscription in self._subscriptions.values():
            subscription.wake()
        if self._replays is not None:
            self._replays.wake()

    def stall_limits(self) -> tuple[float, float] | None:
        """Return the longest permitted stall and the shortest ack timeout, in seconds.

        Only subscriptions that may stall count, once they have received events or own a partition.
        """
        members = [
            one for one in self._subscriptions.values() if one.stall_ms and one.ack_timeout_ms
        ]
        if not members:
            return None
        ack_timeout_ms = min(one.ack_timeout_ms for one in members)
        return max(one.stall_ms for one in members) / 1000, ack_timeout_ms / 1000

    def set_silent(self, since_s: float | None) -> None:
        """Record since when the client has been silent, and take back what it has not started.

        None means that it has been heard again.
        """
        silent = self._backend.consumers.silent
        for member in self._subscriptions.values():
            member.silent_since_s = since_s
            if since_s is None:
                silent.pop(member, None)
            elif not member.gone:
                silent[member] = None
                member.requeue_unannounced()

    def blocks_partitions(self) -> bool:
        """Tell whether the client owns partitions of an ordered group, and holds no events."""
        members = self._subscriptions.values()
        owns = any(one.mode == "ordered" and one.partitions for one in members)
        return owns and not any(map(self._backend.consumers.count_leases, members))

    def note_timeout(self, silent_s: float) -> None:
        """Record that the node closes the connection, because the client no longer answers."""
        for member in self._subscriptions.values():
            member.timed_out_after_ms = max(1, round(silent_s * 1000))

    def note_unread_input(self) -> None:
        """Record that a failed write ends the connection before the end of its input was read."""
        for member in self._subscriptions.values():
            member.has_unread_input = True

    def note_lost_relay(self) -> None:
        """Record that the connection has ended with the node that relayed it."""
        for member in self._subscriptions.values():
            member.has_lost_relay = True

    def close(self) -> None:
        """End all subscriptions and replays. Leased events become available to other consumers."""
        for give_up in list(self._waits.values()):
            give_up()
        self.policy.close()
        if self._subscriptions:
            self._backend.consumers.leave(*self._subscriptions.values())
        for subscription in self._subscriptions.values():
            self._tally.remove(subscription.id)
        self._subscriptions.clear()
        if self._replays is not None:
            self._replays.close()

    async def _open(self, topic: str, index: int | None = None) -> None:
        """Open a topic's partitions, or only partition `index`, unless they are already open.

        Errors are ignored here. The caller gets an error when it tries to use the partition.
        """
        with suppress(ChronosError):
            await self._broker.ensure_open(topic, index)

    async def _partition(self, topic: str, index: int, expected_count: int = 0) -> Partition:
        if self._broker.unopened(topic, index):
            await self._open(topic, index)
        return self._broker.partition(topic, index, expected_count)

    def _require(self, kind: type[m.Message]) -> None:
        """Raise Conflict unless every node can read the records that a kind of request writes."""
        require_level(self._backend.metadata.view, kind.level, kind.feature)

    def _member(self, subscription: int) -> Subscription:
        member = self._subscriptions.get(subscription)
        if member is None or not member.joined:
            raise NotFound(f"this connection has no subscription {subscription}")
        return member

    def _may(self, action: Action, kind: Kind, name: str, group: str = "") -> bool:
        return self.policy.allows(self.principal, Permission(action, Resource(kind, name, group)))

    def _may_describe_topic(self, name: str) -> bool:
        return self._may(Action.DESCRIBE, Kind.TOPIC, name)
