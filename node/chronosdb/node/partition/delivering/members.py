"""The dispatcher's view of group members, and the sharing of buffered events between them.

A member keeps the events that it is sent in a buffer until a handler is free. A *cooperative*
member can be asked to hand buffered events back, so that an idle member can run them instead.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol

from chronosdb.node.partition.delivering.reasons import Reason
from chronosdb.node.partition.delivering.slots import Slots
from chronosdb.node.partition.stored.delivery import FRAME_BYTES
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.views.roster import PLAIN
from chronosdb.sched import GroupQueue, RunSet, Stage
from chronosdb.sched.lease import Piece
from chronosdb.wire.messages import Deliver, KeepsHistory, Message, Sharing, WorkerInfo

#: An id that no member has. It holds the events that are lent to the parent partition; see `lent.py`.
PARENT: Final = -1
#: Another such id. It holds a former leader's leases of HTTP clients; see `inherited.py`.
INHERITED: Final = -2
#: The length of those two's leases, which the queue must not end: a century.
ENDLESS_MS: Final = 100 * 365 * 86_400_000
#: How long a member may keep events in its buffer while another member is idle.
_REQUEST_AFTER_MS: Final = 100


class Need(Enum):
    """How many of a member's unstarted events the node wants back."""

    #: The newer half of its buffer, which an idle member can run meanwhile.
    HALF = auto()
    #: Its whole buffer, and the prefetched events that its application has marked as movable.
    BUFFER = auto()
    #: Also all prefetched events, because none may start.
    ALL = auto()


class LeaseReport(NamedTuple):
    """One part of a member's answer to `AskLeases`: a decoded `HeldLeases` message."""

    #: The start, stop, attempt and remaining milliseconds of each lease.
    running: Sequence[tuple[int, int, int, int]]
    finished: Sequence[Run]
    more: bool


class Member(Protocol):
    """A consumer group member: one subscription of a connected client."""

    #: Unique on this node, never reused.
    id: int
    #: The client's number for the subscription.
    subscription: int
    #: Whether the client tells buffered events from started ones; see `Subscribe`.
    cooperative: bool = False
    #: Whether the client has reported a free handler since its last delivery.
    idle: bool = False
    #: Its pool's callback for when it gains capacity or becomes idle.
    on_ready: Callable[[Member], None] | None = None
    #: Whether `capacity` can grow without a call of `on_ready`, so that the pool must keep asking.
    is_polled: bool = False
    #: How many requests of a polled member wait for an event. They have capacity once there is one.
    watchers: int = 0
    #: Its identity on a group's roster, which stays the same after a reconnect and on other nodes.
    entry: int = PLAIN
    #: The monotonic time at which it joined, if it had no events then.
    empty_at_ms: float = -math.inf
    #: Whether its application prefetches events, which it may not hand back for an idle member.
    reserves: bool = False
    #: Whether it can start events under permits; see `KeyLimiter`.
    takes_permits: bool = False
    #: Whether it says how many events it can start, and puts off those that must run alone.
    has_windows: bool = False
    #: Whether it can report the times of its attempts, and whether it was last told to.
    times: bool = False
    knows_history: bool = False
    #: Whether an operator has disconnected it, so that nobody expects it back.
    is_evicted: bool = False
    #: For how long it had not answered when the node closed its connection, or 0.
    timed_out_after_ms: int = 0
    #: The monotonic time at which it lost its connection, if it kept any leases then.
    lost_ms: int | None = None
    #: Whether its connection has ended with the node that relayed it, so that it is probably alive.
    has_lost_relay: bool = False
    #: Whether a failed write has ended its connection, so that its last messages may be unread.
    has_unread_input: bool = False
    #: The number of events that it has been sent.
    sent: int = 0
    #: The size at which a frame of its events is closed.
    frame_bytes: int = FRAME_BYTES
    #: None if it may be sent as many events as it has credits, in any group.
    slots: Slots | None = None
    #: The queue and position of each event that it was sent to run alone. Some may have ended.
    isolated: tuple[tuple[GroupQueue, int], ...] = ()
    #: Whether other events may wait in its buffer beside those.
    is_crowded: bool = False
    #: By partition: the events that it held at this node's last handover, until it reports them.
    handed_over: dict[int, RunSet]
    _send: Callable[[Message], None]

    def isolated_stages(self) -> list[Stage]:
        """Return the stage of each isolated event that the member still holds."""
        held = [
            (queue, position, lease.stage)
            for queue, position in self.isolated
            for *_, lease in queue.leases(position, position + 1)
            if lease.member == self.id
        ]
        self.isolated = tuple((queue, position) for queue, position, _ in held)
        return [stage for *_, stage in held]

    def ask_leases(
        self, partition: int, epoch: int, generation: int, on_report: Callable[[LeaseReport], None]
    ) -> None:
        """Send `AskLeases`, and pass each part of the answer to `on_report`."""
        ...

    def holder(self, partition: int, position: int) -> WorkerInfo | None:
        """Return the process that was given one of the member's events, if that is known."""
        ...

    def by_holder(
        self, partition: int, pieces: Iterable[Piece]
    ) -> Iterator[tuple[WorkerInfo | None, Piece]]:
        """Cut leases into parts that each have one process, and yield those with it."""
        for start, stop, lease in pieces:
            step = 1 if self.is_polled else stop - start
            for at in range(start, stop, step):
                yield self.holder(partition, at), (at, at + step, lease)

    def tell_history(self, *, is_kept: bool) -> None:
        """Tell the member whether to report the times of its attempts, if it can."""
        self.knows_history = is_kept
        if self.times:
            self._send(KeepsHistory(self.subscription, is_kept))

    def capacity(self) -> int:
        """Return how many events the member can accept now."""
        ...

    def wake(self) -> None:
        """Tell the waiting partitions that the member may be able to receive events again."""
        if self.on_ready is not None:
            self.on_ready(self)

    def share(self, *, is_shared: bool) -> None:
        """Note whether other members receive the same partitions."""
        if self.slots is not None:
            self.slots.share(is_shared=is_shared)

    def tell(self, *, has_events: bool) -> None:
        """Tell a member that has set a window whether events wait here."""
        self._send(Sharing(self.subscription, is_shared=True, has_events=has_events))

    def go_on(self) -> None:
        """Note that the member has started or finished an event, and so is not stuck."""
        if self.slots is not None and self.slots.go_on():
            self.wake()

    def begin_lease(self, ack_timeout_ms: int) -> int:
        """Return how long the leases of the next delivery last, given the group's ack timeout."""
        return ack_timeout_ms

    def deliver(self, message: Deliver, count: int) -> None:
        """Send a frame of `count` events."""
        ...

    def take_back(self, partition: int, held: int, need: Need) -> None:
        """Ask for those of the member's `held` events of a partition that have not started."""
        ...

    def stop(self, partition: int, generation: int, runs: Sequence[Run]) -> None:
        """Tell the handlers of some of the member's events to stop, if they can be told."""
        ...

    def requeue_unannounced(self) -> None:
        """If the member is silent, requeue the events that it has not announced to start."""

    def unannounced(self, partition: int) -> RunSet:  # noqa: ARG002
        """Return a partition's events whose starts the member would have announced, and has not."""
        return RunSet()

    @property
    def loss(self) -> Reason:
        """Why its leases end if it has not unsubscribed, and does not come back."""
        if self.is_evicted:
            return Reason.EVICTED
        return Reason.SILENT if self.timed_out_after_ms else Reason.WORKER_LOST

    @property
    def is_heard_out(self) -> bool:
        """Whether the node has read all that the client has sent, as far as it can tell."""
        return not (self.timed_out_after_ms or self.has_lost_relay or self.has_unread_input)

    def has_started(self, sent: int) -> bool:  # noqa: ARG002
        """Tell whether the member is known to have started the first `sent` events that it got."""
        return False


class ReturnRequests:
    """Decides when busy members are asked to release buffered events for idle members."""

    def __init__(self) -> None:
        #: When `due` must be called again, on the monotonic clock; None while no member is idle.
        self.due_ms: int | None = None
        #: The members that may have buffered events, and were not asked for them yet.
        self._holders: dict[int, Member] = {}

    def add(self, member: Member) -> None:
        """Record that a member may have events in its buffer."""
        if member.cooperative:
            self._holders[member.id] = member

    def remove(self, member: Member) -> None:
        """Forget a member that left the group."""
        self._holders.pop(member.id, None)

    def due(self, idle: list[Member], monotonic_ms: int) -> list[Member]:
        """Return the members to ask for their buffered events now.

        `idle` has up to two idle members. Nobody is asked until some member has been idle for
        `_REQUEST_AFTER_MS`, and each member is asked only once per `add`.
        """
        if not self._holders or not idle:
            self.due_ms = None
        elif self.due_ms is None:
            self.due_ms = monotonic_ms + _REQUEST_AFTER_MS
        elif self.due_ms <= monotonic_ms:
            holders = self._holders
            self._holders = {}
            self.due_ms = None
            # Idle members are asked too, because a delivery may have been in transit when they
            # reported. But a member is not asked if it is the only idle one.
            return [member for member in holders.values() if idle != [member]]
        return []
