"""One subscription on one connection: the requests that only make sense there.

Leases live as long as this does. Acks gather here: all that come while the writer is busy with an
earlier frame leave in one Ack per partition, and their callers share its answer. So do credits.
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

#: Runs in one Ack (16 bytes each); more of them leave in several.
MAX_RUNS: Final = 4096


@dataclass(frozen=True, slots=True)
class SubscriptionOptions:
    """What a member asks for when it joins a group."""

    topic: str
    group: str
    mode: str
    start: str | int
    #: The name under which the nodes know that they have the same member. One alone may get others.
    member: str


class Source(NamedTuple):
    """Where deliveries came from: a partition, and a life of the group there."""

    partition: int
    since_ms: int


class Attachment:
    """A subscription as one connection knows it, under the number `subscription`."""

    def __init__(self, connection: Connection, subscription: int, line: NodeCredits) -> None:
        self.connection = connection
        #: Where its deliveries are counted.
        self.line = line
        self._subscription = subscription
        #: The Acks that are queued and not yet made: their runs and their answers.
        self._batcher: dict[Source, tuple[list[Run], ResponseFuture]] = {}
        #: Credits in the Credit that is queued and not yet made.
        self._granting = 0

    def subscribe(self, terms: SubscriptionOptions, credits_: int, sink: Sink) -> ResponseFuture:
        """Join; deliveries go to `sink` from now on."""
        self.connection.bind(self._subscription, sink)
        return self.connection.ask(
            lambda request: m.Subscribe(
                request,
                self._subscription,
                terms.topic,
                terms.group,
                terms.mode,
                terms.start,
                credits_,
                terms.member,
            )
        )

    def unsubscribe(self) -> ResponseFuture:
        """Leave. Deliveries that still arrive are dropped: the node takes them back."""
        self.connection.unbind(self._subscription)
        return self.connection.ask(lambda request: m.Unsubscribe(request, self._subscription))

    def grant(self, count: int) -> None:
        """Let the node send `count` more events."""
        if not self._granting:
            self.connection.tell(self._make_credit)
        self._granting += count

    def recall(self, count: int) -> ResponseFuture:
        """Ask the node to return up to `count` credits that it has not spent."""
        return self.connection.ask(lambda request: m.Recall(request, self._subscription, count))

    def ack(self, source: Source, runs: list[Run]) -> list[ResponseFuture]:
        """Settle `runs`; they are when every reply is there."""
        replies = []
        for start in range(0, len(runs), MAX_RUNS):
            part = runs[start : start + MAX_RUNS]
            gathered, reply = self._batcher.get(source) or self._gather(source)
            if len(gathered) + len(part) > MAX_RUNS:
                gathered, reply = self._gather(source)
            gathered += part
            replies.append(reply)
        return replies

    def nack(
        self, partition: int, position: int, attempt: int, delay_ms: int | None, reason: str
    ) -> ResponseFuture:
        """Give one delivery back."""
        return self.connection.ask(
            lambda request: m.Nack(
                request, self._subscription, partition, position, attempt, delay_ms, reason
            )
        )

    def extend(
        self, partition: int, runs: Iterable[Run], attempt: int, extend_ms: int
    ) -> ResponseFuture:
        """Move the deadline of deliveries that have the same number of attempts."""
        return self.connection.ask(
            lambda request: m.Extend(
                request, self._subscription, partition, encode_runs(runs), attempt, extend_ms
            )
        )

    def _make_credit(self) -> m.Credit:
        granting, self._granting = self._granting, 0
        return m.Credit(self._subscription, granting)

    def _gather(self, source: Source) -> tuple[list[Run], ResponseFuture]:
        """Queue a new Ack that takes runs until the writer gets there."""
        gathered: list[Run] = []

        def make(request: int) -> m.Ack:
            if (current := self._batcher.get(source)) and current[0] is gathered:
                del self._batcher[source]
            runs = encode_runs(merged(gathered))
            return m.Ack(request, self._subscription, source.partition, runs, source.since_ms)

        reply = self.connection.ask_late(make)
        if not reply.resolved:  # else it was refused at once and will never be made
            self._batcher[source] = gathered, reply
        return gathered, reply
