"""The subscribe, ack, nack and flow-control requests of a consumer on one connection.

Acks that are waiting to be sent are combined into one request per partition. Grants of credits,
which let the node send more events, are combined too.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple
from zlib import crc32

from chronosdb.client.consuming.byte_credits import ByteCredits
from chronosdb.client.consuming.credits import NodeCredits
from chronosdb.client.consuming.node_clock import NodeClock
from chronosdb.client.consuming.outcomes import Verdict
from chronosdb.client.consuming.permits import Permits
from chronosdb.client.consuming.refusals import Refusals
from chronosdb.client.consuming.runs import Run, encode_runs, merged
from chronosdb.client.consuming.starts import Starts
from chronosdb.client.consuming.suspends import Suspends
from chronosdb.client.consuming.window import Window
from chronosdb.client.network.connection import Connection, Sink
from chronosdb.client.network.downlink import FIRST_WINDOW_BYTES
from chronosdb.client.network.future import ResponseFuture
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_LABEL_CHARS
from chronosdb.wire.messages.reports import MAX_TIMINGS, TIMING

#: The maximum number of position ranges (16 bytes each) per request.
MAX_RUNS: Final = 4096


@dataclass(frozen=True, slots=True)
class SubscriptionOptions:
    """The parameters with which a consumer joins a consumer group."""

    topic: str
    group: str
    mode: str
    start: str | int
    #: Identifies the member across nodes. Always set, since a standalone node may become a cluster.
    member: str
    #: These and the following fields are explained in `wire.messages.Subscribe`.
    buffer_bytes: int = 0
    stall_ms: int = 0
    host: str = ""
    pid: int = 0
    slots: int = 0
    reserves: bool = False

    @property
    def host_label(self) -> str:
        """The host, within the limits of a message."""
        return self.host[:MAX_LABEL_CHARS].encode(errors="replace").decode()


class Source(NamedTuple):
    """The origin of delivered events, which is sent back to the node with their ack.

    It consists of the partition and the group's generation, which changes whenever positions
    repeat, as after a reset. The generation travels as `since_ms`.
    """

    partition: int
    since_ms: int


class Attachment:
    """The link between a consumer's subscription and one open connection to a node.

    It sends the consumer's subscribe, ack, nack and flow-control requests.
    """

    def __init__(
        self,
        connection: Connection,
        subscription: int,
        account: NodeCredits,
        refusals: Refusals,
        uncounted_s: Callable[[], float],
    ) -> None:
        self._refusals = refusals
        self.connection = connection
        self.account = account
        #: `epochs`: this node's leader epoch in each partition. `deposed`: the partitions for which
        #: another node has since announced a later epoch.
        self.epochs: dict[int, int] = {}
        self.deposed: set[int] = set()
        #: Whether an idle handler was reported since the last delivery.
        self.idle = False
        #: Set when the consumer has left the node, which ends its leases there.
        self.detached = False
        self.suspends = Suspends(connection, uncounted_s)
        self.clock = NodeClock()
        self.clock.observe(connection.welcome.server_ms, connection.opened_s)
        #: Announces to the node which events are about to start. None if the subscription has no
        #: `slots`.
        self.starts: Starts | None = None
        #: None unless the node has sent `Sharing`.
        self.window: Window | None = None
        #: When an event of this node last started. The node that has waited longest is asked next.
        self.started_s = 0.0
        self.permits = Permits(connection, subscription)
        #: How long the delivery that is being read has waited since the node sent it.
        self.age_s = 0.0
        self.subscription = subscription
        #: The runs and response future of each Ack that is queued but not yet encoded.
        self._queued_acks: dict[Source, tuple[list[Run], ResponseFuture]] = {}
        #: The response futures of the queued Acks that a caller waits for.
        self._awaited: set[ResponseFuture] = set()
        #: The credits for the next Credit message, and whether it is queued.
        self._granting = 0
        self._credit_queued = False
        self._bytes = ByteCredits()
        #: Whether the node wants the times of attempts, and those that the queued Acks carry.
        self.keeps_history = False
        self._timings: dict[ResponseFuture, bytearray] = {}

    @property
    def is_live(self) -> bool:
        """Whether the node still knows the subscription, as far as the client can tell."""
        return not (self.detached or self.connection.lost.is_set())

    def subscribe(
        self,
        options: SubscriptionOptions,
        credits_: int,
        sink: Sink,
        leave: Callable[[], object],
        *,
        holds_nothing: bool,
    ) -> ResponseFuture:
        """Join the consumer group, and let the node send `credits_` events.

        `sink` and `leave` are passed to `Connection.bind`. `holds_nothing` tells the node that it
        need not wait for this consumer to report its leases.
        """
        first_bytes = min(options.buffer_bytes, FIRST_WINDOW_BYTES)
        self._bytes = ByteCredits(options.buffer_bytes, first_bytes)
        # Members take the nodes in different orders, so that they do not all ask the same at once.
        self.started_s = -crc32(f"{self.subscription}{options.member}".encode())
        self.connection.bind(self.subscription, sink, leave)
        return self.connection.send_request(
            lambda request: m.Subscribe(
                request,
                self.subscription,
                options.topic,
                options.group,
                options.mode,
                options.start,
                credits_,
                options.member,
                cooperative=True,
                buffer_bytes=options.buffer_bytes,
                stall_ms=options.stall_ms,
                host=options.host_label,
                pid=options.pid,
                inquiries=True,
                resumes=True,
                holds_nothing=holds_nothing,
                slots=options.slots,
                reserves=options.reserves,
                permits=True,
                windows=options.slots > 0,
                first_bytes=first_bytes,
                times=True,
            )
        )

    def unsubscribe(self) -> ResponseFuture:
        """Leave the consumer group. Events still in transit are dropped and later redelivered."""
        self.connection.unbind(self.subscription)
        return self.connection.send_request(
            lambda request: m.Unsubscribe(request, self.subscription)
        )

    def grant(self, count: int) -> None:
        """Grant flow-control credits, which let the node send `count` more events."""
        self._granting += count
        if not self._credit_queued:
            self._credit_queued = True
            self.connection.send_one_way(self._make_credit)

    def note_delivery(self, nbytes: int) -> None:
        """Record that `nbytes` of the node's events have left the link, so that more may follow."""
        window = self.connection.downlink.claim_window(
            self.subscription, self.connection.received_s
        )
        self._bytes.receive(nbytes, window)
        if self._bytes.is_due:
            self.grant(0)

    def free(self, nbytes: int) -> None:
        """Record that `nbytes` of the node's events have left the buffer, so that more may follow."""
        self._bytes.free(nbytes)
        if self._bytes.is_due:
            self.grant(0)

    def recall(self, count: int) -> ResponseFuture:
        """Ask the node to give back up to `count` unused credits (permits to send one event)."""
        return self.connection.send_request(
            lambda request: m.Recall(request, self.subscription, count)
        )

    def ack(self, source: Source, runs: list[Run]) -> list[ResponseFuture]:
        """Queue ack requests for ranges of events, and return one response future per request."""
        replies = []
        for start in range(0, len(runs), MAX_RUNS):
            part = runs[start : start + MAX_RUNS]
            queued, reply = self._queued_acks.get(source) or self._queue_ack(source)
            if len(queued) + len(part) > MAX_RUNS:
                queued, reply = self._queue_ack(source)
            queued += part
            replies.append(reply)
            if not reply.resolved:
                self._awaited.add(reply)
        return replies

    def ack_in_background(self, source: Source, run: Run) -> ResponseFuture:
        """Queue one range. The node may delay its response to a request that has only such acks."""
        queued, reply = self._queued_acks.get(source) or self._queue_ack(source)
        if queued and queued[-1][1] == run[0]:
            queued[-1] = queued[-1][0], run[1]
            return reply
        if len(queued) >= MAX_RUNS:
            queued, reply = self._queue_ack(source)
        queued.append(run)
        return reply

    def add_timings(self, reply: ResponseFuture, timings: bytes | bytearray) -> None:
        """Add `TIMING` rows to the queued ack that `reply` belongs to, as far as they fit."""
        if not reply.resolved:
            rows = self._timings.setdefault(reply, bytearray())
            rows += timings[: MAX_TIMINGS * TIMING.size - len(rows)]

    def nack(self, source: Source, position: int, attempt: int, verdict: Verdict) -> ResponseFuture:
        """Request redelivery of one event, or its dead-lettering."""
        partition, since_ms = source
        return self.connection.send_request(
            lambda request: m.Nack(
                request, self.subscription, partition, position, attempt, *verdict, since_ms
            )
        )

    def extend(
        self, source: Source, runs: Iterable[Run], attempt: int, extend_ms: int, *, started: bool
    ) -> ResponseFuture:
        """Ask the node to extend the ack deadline of several events in one partition.

        The events must all have the same delivery attempt number. `started` reports that the
        application has them.
        """
        return self.connection.send_request(
            lambda request: m.Extend(
                request,
                self.subscription,
                source.partition,
                encode_runs(runs),
                attempt,
                extend_ms,
                started,
                source.since_ms,
            )
        )

    def release(
        self,
        source: Source,
        runs: list[Run],
        attempt: int,
        cause: m.ReleaseCause,
        reported_as: str | None = None,
    ) -> None:
        """Return events to the group without waiting. During an outage, the request is repeated."""
        partition, since_ms = source

        def release(request: int) -> m.Release:
            return m.Release(
                request,
                self.subscription,
                partition,
                encode_runs(runs),
                attempt,
                cause,
                since_ms,
                reported_as,
            )

        self.insist(partition, lambda: self.connection.send_request(release))

    def insist(self, partition: int, send: Callable[[], ResponseFuture]) -> None:
        """Send a request that ends leases, and repeat it after each temporary error.

        The repeats stop once the connection is lost or the partition's leader epoch changes,
        because the request was meant for that epoch's leases.
        """
        epoch = self.epochs.get(partition)

        def applies() -> bool:
            is_same_leader = self.epochs.get(partition) == epoch and partition not in self.deposed
            return self.is_live and is_same_leader

        self._refusals.send(send, applies)

    def claim(self, source: Source, runs: list[Run], attempt: int) -> ResponseFuture:
        """Ask the node whether events may start. The response lists those that may."""
        partition, since_ms = source
        return self.connection.send_request(
            lambda request: m.Claim(
                request, self.subscription, partition, encode_runs(runs), attempt, since_ms
            )
        )

    def report_buffered(self, serial: int, runs: list[Run], running: list[tuple[int, int]]) -> None:
        """Answer `Inquire` with the events that are still buffered, and the others' running times.

        At most `MAX_RUNS` ranges fit in the message. The node treats any others as started.
        """
        packed = encode_runs(runs[:MAX_RUNS])
        times = encode_runs(running).tobytes()
        self.connection.send_one_way(lambda: m.Buffered(self.subscription, serial, packed, times))

    def report_leases(
        self, request: m.AskLeases, running: list[list[int]], finished: list[Run]
    ) -> None:
        """Answer a request for leases, in as many messages as that takes."""
        count = max(len(running), len(finished), 1)
        for start in range(0, count, MAX_RUNS):
            stop = start + MAX_RUNS
            part = partial(
                m.HeldLeases,
                self.subscription,
                request.partition,
                request.serial,
                running=encode_runs(running[start:stop]),
                finished=encode_runs(finished[start:stop]),
                more=stop < count,
            )
            self.connection.send_one_way(part)

    def report_idle(self) -> None:
        """Tell the node that the application waits for events, unless it knows that already."""
        if not self.idle:
            self.idle = True
            self.connection.send_one_way(lambda: m.Idle(self.subscription))

    def set_window(self, room: int | None, *, is_idle: bool) -> None:
        """Let the node send `room` more events, if it takes windows; see `Window.set`."""
        if self.window is not None and self.window.set(room, is_idle=is_idle):
            self.idle = is_idle

    def _make_credit(self) -> m.Credit:
        """Build a Credit message from everything granted and freed since the previous one."""
        credit = m.Credit(self.subscription, self._granting, self._bytes.grant())
        self._granting = 0
        self._credit_queued = False
        return credit

    def _queue_ack(self, source: Source) -> tuple[list[Run], ResponseFuture]:
        """Queue an empty ack request; return its list of event ranges and its response future.

        The caller can append to the list until the request is sent.
        """
        queued: list[Run] = []

        def make(request: int) -> m.Ack:
            if (current := self._queued_acks.get(source)) and current[0] is queued:
                del self._queued_acks[source]
            runs = encode_runs(merged(queued))
            background = reply not in self._awaited
            self._awaited.discard(reply)
            partition, since_ms = source
            timings = bytes(self._timings.pop(reply, b""))
            return m.Ack(request, self.subscription, partition, runs, since_ms, background, timings)

        reply = self.connection.send_deferred(make)
        if not reply.resolved:  # A request that failed immediately is never encoded.
            self._queued_acks[source] = queued, reply
        return queued, reply
