"""Topic limits on scheduling delay and on the number of pending events."""

from __future__ import annotations

from dataclasses import dataclass

from chronosdb.wire.errors import InvalidArgument, Overloaded
from chronosdb.wire.units import format_duration


@dataclass(frozen=True, slots=True)
class Limits:
    """A topic's limits for each of its partitions; 0: no limit."""

    topic: str
    #: The longest time from storing or rescheduling an event to its due time.
    max_delay_ms: int
    #: The most events that may be stored and neither fired nor cancelled.
    max_pending: int

    def check_due(self, due_ms: int, now_ms: int) -> None:
        """Raise InvalidArgument if `due_ms` is more than `max_delay_ms` ahead."""
        if self.max_delay_ms and due_ms - now_ms > self.max_delay_ms:
            raise InvalidArgument(
                f"schedule_ts {due_ms} is {format_duration(due_ms - now_ms)} ahead; topic"
                f" {self.topic!r} takes events at most {format_duration(self.max_delay_ms)} ahead"
                f" (max_delay_ms={self.max_delay_ms})"
            )

    def check_pending(self, pending: int, more: int) -> None:
        """Check that adding `more` pending events keeps the partition within `max_pending`.

        Raises:
            Overloaded: the total would exceed `max_pending`.
            InvalidArgument: `more` alone exceeds `max_pending`.
        """
        if 0 < self.max_pending < more:
            raise InvalidArgument(
                f"the batch has {more} events that are not due yet, but a partition of topic"
                f" {self.topic!r} allows {self.max_pending} (max_pending): publish fewer at a time"
            )
        if self.max_pending and pending + more > self.max_pending:
            raise Overloaded(
                f"{pending} events are pending in this partition of topic {self.topic!r}, which"
                f" allows {self.max_pending} (max_pending); to store these {more} events, wait"
                " until some have fired, or raise the limit"
            )
