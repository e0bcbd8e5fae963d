"""A client-side record of publishes, deliveries and acks, used to check the guarantees."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from chronosdb.client import Delivery, Event, PublishResult

#: (partition, offset)
Place = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Arrival:
    """The record of an event's first delivery to a consumer."""

    due_ms: int
    #: Time from the due time until the node sent the event, on the node's clock.
    sent_late_ms: int
    #: Arrival time on the consumer's clock.
    received_ms: int

    @property
    def late_ms(self) -> int:
        """The time from the due time until the consumer received the event."""
        return self.received_ms - self.due_ms

    @property
    def early(self) -> bool:
        """Whether the event was sent or received before it was due, violating guarantee I3."""
        return self.sent_late_ms < 0 or self.late_ms < 0


@dataclass(slots=True)
class Ledger:
    """The observed publishes, deliveries and acks, keyed by message id."""

    #: The events to publish.
    expected: dict[str, Event] = field(default_factory=dict)
    #: The partition and offset of each acknowledged publish.
    published: dict[str, Place] = field(default_factory=dict)
    first: dict[str, Arrival] = field(default_factory=dict)
    #: When the node confirmed the ack. Node and consumer share one machine's clock.
    acked: dict[str, int] = field(default_factory=dict)
    #: The events whose cancellation the node confirmed.
    cancelled: set[str] = field(default_factory=set)
    #: The new due time of each event that is being rescheduled, or was.
    moved: dict[str, int] = field(default_factory=dict)
    #: The events that the consumer failed once on purpose, and those of them that came back.
    failed: set[str] = field(default_factory=set)
    retried: set[str] = field(default_factory=set)
    #: Redeliveries sent before the ack was durable, which are allowed.
    again: int = 0
    #: Deliveries sent after the ack was durable, which violate I8.
    after_ack: int = 0
    #: Deliveries of altered or unknown events, which violate I2.
    altered: int = 0
    #: Events published a second time, and how many of them returned their original offset.
    republished: int = 0
    recognised: int = 0
    killed_ms: int | None = None
    #: When the restarted node became ready.
    serving_ms: int | None = None
    #: Time of the first delivery after the restart. Invariant: killed_ms ≤ serving_ms ≤ back_ms.
    back_ms: int | None = None

    @property
    def early(self) -> int:
        """The number of events delivered before their due time."""
        return sum(arrival.early for arrival in self.first.values())

    @property
    def complete(self) -> bool:
        """Whether every event is acked or cancelled."""
        return len(self.acked) + len(self.cancelled) == len(self.expected)

    def deliver(self, event: Delivery, received_ms: int) -> None:
        """Record that a consumer received an event."""
        message_id = event.message_id
        if self.serving_ms is not None and self.back_ms is None:
            self.back_ms = received_ms
        expected = self.expected.get(message_id)
        if expected is not None and self.moved.get(message_id) == event.schedule_ts:
            if expected.payload != event.payload:
                self.altered += 1
        elif expected is None or not same(expected, event.payload, event.schedule_ts):
            self.altered += 1
        sent_ms = event.schedule_ts + event.lateness_ms
        if sent_ms > self.acked.get(message_id, sent_ms):
            self.after_ack += 1
        elif message_id in self.failed and message_id not in self.retried:
            self.retried.add(message_id)
        elif message_id in self.first:
            self.again += 1
        else:
            self.first[message_id] = Arrival(event.schedule_ts, event.lateness_ms, received_ms)

    def publish(self, result: PublishResult) -> None:
        """Record the result of a first or repeated publish."""
        place = (result.partition, result.offset)
        if result.message_id not in self.published:
            self.published[result.message_id] = place
        else:
            self.republished += 1
            if result.duplicate and self.published[result.message_id] == place:
                self.recognised += 1

    def ack(self, message_ids: Iterable[str], now_ms: int) -> None:
        """Record acks that the node has confirmed."""
        for message_id in message_ids:
            self.acked.setdefault(message_id, now_ms)

    def outside_the_gap(self) -> list[Arrival]:
        """Return the first delivery of each event that the demo's node outage did not affect.

        The outage (the "gap") begins when the demo kills the node.
        """
        return [arrival for arrival in self.first.values() if not self._in_gap(arrival)]

    def _in_gap(self, arrival: Arrival) -> bool:
        if self.killed_ms is None or self.back_ms is None:
            return False
        return arrival.received_ms >= self.killed_ms and arrival.due_ms <= self.back_ms


def same(expected: Event, payload: bytes, due_ms: int) -> bool:
    """Return whether a payload and due time equal those of the `expected` event.

    If that event was published without a due time, only the payload is compared.
    """
    return expected.payload == payload and expected.schedule_ts in {None, due_ms}


def percentile(values: Sequence[int], percent: float) -> int:
    """Return the nearest-rank percentile of `values`."""
    assert values
    assert 0 < percent <= 100
    rank = -(-len(values) * percent // 100)
    return sorted(values)[int(rank) - 1]
