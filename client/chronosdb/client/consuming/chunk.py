"""A batch of events received in one Deliver message, and which of them still await an ack."""

from __future__ import annotations

from typing import Final, NamedTuple

from chronosdb.client.checked_column import checked_column
from chronosdb.client.consuming.attachment import Attachment
from chronosdb.client.consuming.read_batch import ReadBatch
from chronosdb.client.consuming.runs import Run, runs_of
from chronosdb.wire import messages as m

#: Delivery states: unsettled, acked or nacked, and lease lost.
OPEN: Final = 0
SETTLED: Final = 1
EXPIRED: Final = 2


class Chunk:
    """The events of one Deliver message, each marked as unacked, acked or nacked, or timed out."""

    __slots__ = (
        "attachment",
        "attempts",
        "batch",
        "handed",
        "lease_s",
        "marks",
        "offsets",
        "partition",
        "positions",
        "published",
        "sent_ms",
        "since_ms",
    )

    def __init__(self, message: m.Deliver, attachment: Attachment) -> None:
        """Parse a Deliver message; raise ProtocolError if its per-event arrays differ in length."""
        self.batch = ReadBatch(message.batch)
        count = self.batch.count
        #: The subscription that holds the leases.
        self.attachment = attachment
        self.partition = message.partition
        self.sent_ms = message.sent_ms
        #: The group's incarnation. Acks must not count after a group reset.
        self.since_ms = message.since_ms
        self.positions = checked_column("positions", message.positions, count)
        self.offsets = checked_column("offsets", message.offsets, count)
        self.published = checked_column("published", message.published, count)
        self.attempts = checked_column("attempts", message.attempts, count, "H")
        #: One byte per event: OPEN, SETTLED or LAPSED.
        self.marks = bytearray(count)
        #: The number of leading events already handed to the application.
        self.handed = 0
        self.lease_s = message.lease_ms / 1000

    def is_open(self, start: int = 0) -> bool:
        """Return whether any event from index `start` on still awaits an ack or nack."""
        return self.marks.find(OPEN, start) >= 0

    def expire(self, start: int) -> int:
        """Mark this batch's unacked events as timed out, and return their number.

        Events before index `start` are left unchanged.
        """
        expired = self.marks.count(OPEN, start)
        self.marks[start:] = self.marks[start:].replace(bytes((OPEN,)), bytes((EXPIRED,)))
        return expired

    def leases(self, start: int) -> dict[int, list[Run]]:
        """Group this batch's events by delivery attempt number, for extending their ack deadlines.

        Each group is a list of ranges in the partition's delivery order. Events before index
        `start` are left out.
        """
        attempts, positions = self.attempts[start:].tolist(), self.positions[start:].tolist()
        return {
            attempt: runs_of(
                [p for p, other in zip(positions, attempts, strict=True) if other == attempt]
            )
            for attempt in dict.fromkeys(attempts)
        }


class Slice(NamedTuple):
    """Consecutive events of one received batch: those at indices [start, stop)."""

    chunk: Chunk
    start: int
    stop: int

    def settle(self) -> int:
        """Mark this slice's events as settled, which means acked or nacked.

        Return the number of events that were still waiting for an ack or nack.
        """
        marks = self.chunk.marks
        newly = marks.count(OPEN, self.start, self.stop)
        marks[self.start : self.stop] = b"\x01" * (self.stop - self.start)
        return newly

    def runs(self) -> list[Run]:
        """Return the sequence numbers of this slice's events as half-open (start, stop) ranges.

        A sequence number is an event's index in its partition's delivery order.
        """
        return runs_of(self.chunk.positions[self.start : self.stop].tolist())
