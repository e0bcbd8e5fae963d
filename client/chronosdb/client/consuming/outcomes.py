"""The exceptions with which a handler decides what happens to its event."""

from __future__ import annotations

from chronosdb.client.arguments import span_ms
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_DELAY_MS


class RetryLater(Exception):
    """Raised by a handler to retry its event after `delay`, or after the topic's backoff.

    The attempt counts towards the topic's `max_attempts`.
    """

    def __init__(self, delay: Duration | None = None, reason: str = "") -> None:
        super().__init__(delay, reason)
        self.delay = None if delay is None else span_ms("delay", delay, MAX_DELAY_MS) / 1000
        self.reason = str(reason) or "the handler asked for a retry"


class Reject(Exception):
    """Raised by a handler to make its event a dead letter, without further attempts."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = str(reason) or "the handler rejected the event"
