"""The requests of one subscription on one connection.

Delivery leases end with the connection. Acks issued while the writer is busy are coalesced into one
request per partition and share its response. Credit grants are coalesced too.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from chronosdb.client.consuming.credits import NodeCredits
from chronosdb.client.consuming.runs import Run, encode_runs, merged
from chronosdb.client.network.connection import Connection, Sink
from chronosdb.client.network.future import ResponseFuture
from chronosdb.wire import messages as m

#: The maximum number of position ranges (16 bytes each) per request.
MAX_RUNS: Final = 4096


@dataclass(frozen=True, slots=True)
class SubscriptionOptions:
    """The parameters with which a member joins a group."""

    topic: str
    group: str
    mode: str
    start: str | int
    #: Identifies the member across nodes. Always set, since a standalone node may become a cluster.
    member: str


class Source(NamedTuple):
    """The origin of deliveries: a partition and the group's incarnation in it."""

    partition: int
    since_ms: int


class Attachment:
    """A subscription bound to one connection under the id `subscription`."""

    def __init__(self, connection: Connection, subscription: int, account: NodeCredits) -> None:
        self.connection = connection
        self.account = account
        self._subscription = subscription
        #: The runs and response future of each Ack that is queued but not yet encoded.
        self._queued_acks: dict[Source, tuple[list[Run], ResponseFuture]] = {}
        #: The amount of the Credit message that is queued but not yet encoded.
        self._granting = 0

    def subscribe(self, options: SubscriptionOptions, credits_: int, sink: Sink) -> ResponseFuture:
        """Join the group and route deliveries to `sink`."""
        self.connection.bind(self._subscription, sink)
        return self.connection.send_request(
            lambda request: m.Subscribe(
                request,
                self._subscription,
                options.topic,
                options.group,
                options.mode,
                options.start,
                credits_,
                options.member,
            )
        )

    def unsubscribe(self) -> ResponseFuture:
        """Leave the group. Late deliveries are dropped, and the node redelivers them."""
        self.connection.unbind(self._subscription)
        return self.connection.send_request(
            lambda request: m.Unsubscribe(request, self._subscription)
        )

    def grant(self, count: int) -> None:
        """Let the node send `count` more events."""
        if not self._granting:
            self.connection.send_one_way(self._make_credit)
        self._granting += count

    def recall(self, count: int) -> ResponseFuture:
        """Ask the node to return up to `count` credits that it has not spent."""
        return self.connection.send_request(
            lambda request: m.Recall(request, self._subscription, count)
        )

    def ack(self, source: Source, runs: list[Run]) -> list[ResponseFuture]:
        """Acknowledge `runs`. The ack is complete when all returned futures succeed."""
        replies = []
        for start in range(0, len(runs), MAX_RUNS):
            part = runs[start : start + MAX_RUNS]
            queued, reply = self._queued_acks.get(source) or self._queue_ack(source)
            if len(queued) + len(part) > MAX_RUNS:
                queued, reply = self._queue_ack(source)
            queued += part
            replies.append(reply)
        return replies

    def nack(
        self, partition: int, position: int, attempt: int, delay_ms: int | None, reason: str
    ) -> ResponseFuture:
        """Request redelivery of one event."""
        return self.connection.send_request(
            lambda request: m.Nack(
                request, self._subscription, partition, position, attempt, delay_ms, reason
            )
        )

    def extend(
        self, partition: int, runs: Iterable[Run], attempt: int, extend_ms: int
    ) -> ResponseFuture:
        """Extend the leases of deliveries that share an attempt number."""
        return self.connection.send_request(
            lambda request: m.Extend(
                request, self._subscription, partition, encode_runs(runs), attempt, extend_ms
            )
        )

    def _make_credit(self) -> m.Credit:
        granting, self._granting = self._granting, 0
        return m.Credit(self._subscription, granting)

    def _queue_ack(self, source: Source) -> tuple[list[Run], ResponseFuture]:
        """Queue an Ack that accepts more runs until the writer encodes it."""
        queued: list[Run] = []

        def make(request: int) -> m.Ack:
            if (current := self._queued_acks.get(source)) and current[0] is queued:
                del self._queued_acks[source]
            runs = encode_runs(merged(queued))
            return m.Ack(request, self._subscription, source.partition, runs, source.since_ms)

        reply = self.connection.send_deferred(make)
        if not reply.resolved:  # A request that failed immediately is never encoded.
            self._queued_acks[source] = queued, reply
        return queued, reply
