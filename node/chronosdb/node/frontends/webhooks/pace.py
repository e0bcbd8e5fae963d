"""How fast a webhook calls its endpoint, and what a failure costs the event (no I/O).

An endpoint either *answers* about an event, with any status, or is *unavailable*: unreachable,
silent, or responding with a status in `UNAVAILABLE`. Each unavailable result halves the concurrency,
and answers restore it. After a few in a row the endpoint is *down*, and gets one probe at a time.
"""

from __future__ import annotations

import datetime as dt
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple

UNAVAILABLE: Final = frozenset({408, 429, 502, 503, 504})

_DOWN_AFTER: Final = 3
#: The pause after an unavailable result, which also slows a webhook whose concurrency is 1.
_PAUSE_S: Final = 0.25
#: The concurrency that an answer restores.
_GROWTH: Final = 0.25
#: Probes are a quarter of the outage's length apart, within these bounds.
_PROBE_MIN_S: Final = 1.0
_PROBE_MAX_S: Final = 30.0
_RETRY_MAX_S: Final = 60.0
#: The longest that `Retry-After` delays its event, and the webhook's other events.
_DELAY_MAX_S: Final = 86_400.0
_HOLD_MAX_S: Final = 3_600.0


class Start(NamedTuple):
    """What was known about the endpoint when a call started."""

    was_up: bool
    slowdowns: int


class Pace:
    """The state of one endpoint. Times are monotonic seconds."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._window = float(limit)
        self._slowdowns = 0
        #: Whether the latest result was an answer.
        self._is_up = False
        #: The unavailable results since the latest answer, and the time of the first.
        self._failures = 0
        self._failing_since_s = 0.0
        self._hold_until_s = self._probe_at_s = 0.0

    @property
    def is_down(self) -> bool:
        """Whether only probes are sent."""
        return self._failures >= _DOWN_AFTER

    @property
    def resume_at_s(self) -> float:
        """The time before which no call may start."""
        return max(self._hold_until_s, self._probe_at_s if self.is_down else 0.0)

    def is_slowed(self, now_s: float) -> bool:
        """Return whether fewer calls are allowed than the configured concurrency."""
        return self.allowed(now_s) < self._limit

    def allowed(self, now_s: float) -> int:
        """Return the number of calls that may be in progress; 0 if none may start now."""
        if now_s < self.resume_at_s:
            return 0
        return 1 if self.is_down else int(self._window)

    def set_limit(self, limit: int) -> None:
        """Change the configured concurrency."""
        self._window = limit if self._window >= self._limit else min(self._window, limit)
        self._limit = limit

    def start(self) -> Start:
        """Return the state to pass to `unavailable` if the call that starts now fails."""
        return Start(self._is_up, self._slowdowns)

    def answered(self) -> None:
        """Record an answer, whether it accepts the event or not."""
        self._is_up, self._failures = True, 0
        self._window = min(self._window + _GROWTH, self._limit)

    def unavailable(
        self, start: Start, now_s: float, retry_after_s: float, *, is_repeat: bool
    ) -> None:
        """Record an unavailable result. Calls that fail together halve the concurrency once.

        `is_repeat` is for an event that reached the endpoint and has failed before. It may be the
        cause itself, so the next probe follows soon.
        """
        if start.slowdowns == self._slowdowns:
            self._slowdowns += 1
            self._window = max(self._window / 2, 1)
        if not self._failures:
            self._failing_since_s = now_s
        self._is_up = False
        self._failures += 1
        hold_s = min(max(retry_after_s, _PAUSE_S), _HOLD_MAX_S)
        self._hold_until_s = max(self._hold_until_s, now_s + hold_s)
        outage_s = 0 if is_repeat else now_s - self._failing_since_s
        self._probe_at_s = now_s + min(max(outage_s / 4, _PROBE_MIN_S), _PROBE_MAX_S)

    def postponement_s(self, attempt: int, now_s: float) -> float:
        """Return the delay for an event that reached the unavailable endpoint.

        It grows with the outage, so that the probes get past events that are themselves the cause.
        """
        backoff_s = min(2.0 ** min(attempt - 1, 16), _RETRY_MAX_S)
        return min(max(backoff_s, (now_s - self._failing_since_s) / 2), _DELAY_MAX_S)


def blames_event(start: Start, attempt: int, status: int | None) -> bool:
    """Return whether an unavailable result uses one of the event's attempts.

    It does if the event has failed before and the endpoint was answering others, so that an event
    which hangs or crashes its receiver still ends as a dead letter.
    """
    return start.was_up and attempt > 1 and status != 429


def retry_after_s(value: bytes, now_ms: int) -> float:
    """Parse a `Retry-After` header, given in seconds or as a date. Return 0 if it is invalid."""
    if value.isdigit():
        return min(float(value), _DELAY_MAX_S)
    try:
        date = parsedate_to_datetime(value.decode())
        seconds = date.replace(tzinfo=date.tzinfo or dt.UTC).timestamp() - now_ms / 1000
    except (ValueError, OverflowError):
        return 0.0
    return min(max(seconds, 0.0), _DELAY_MAX_S)
