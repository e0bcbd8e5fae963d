"""Topic limits on scheduling delay and on the number of pending events."""

from dataclasses import dataclass
from typing import Final

import numpy as np

from chronosdb.wire import EventBatch
from chronosdb.wire.errors import InvalidArgument, Overloaded
from chronosdb.wire.units import format_duration

#: With the longest ids, this many still fit into the frame of an error.
_NAMED_MAX: Final = 128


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
                f"schedule_ts {due_ms} is {format_duration(due_ms - now_ms)} ahead; {self._rule}"
            )

    def check_batch(self, batch: EventBatch, now_ms: int) -> None:
        """Apply `check_due` to a batch. The error names the events at fault; see `refused_ids`."""
        due_ms = np.frombuffer(batch.due, np.int64)
        try:
            self.check_due(int(due_ms.max()), now_ms)
        except InvalidArgument as error:
            if batch.count > 1:
                rows = np.flatnonzero(due_ms > now_ms + self.max_delay_ms)[:_NAMED_MAX].tolist()
                error.details = {
                    "message_ids": [batch.message_id(i).decode(errors="replace") for i in rows],
                    "reason": f"schedule_ts is too far ahead; {self._rule}",
                }
            raise

    @property
    def _rule(self) -> str:
        return (
            f"topic {self.topic!r} takes events at most {format_duration(self.max_delay_ms)} ahead"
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
