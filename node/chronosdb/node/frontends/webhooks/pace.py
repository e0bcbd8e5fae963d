"""How fast a webhook calls its endpoint (no I/O).

Each failure that `blame` lays on the endpoint halves the concurrency, and answers restore it. An
endpoint that is down gets one probe at a time.
"""

import datetime as dt
from email.utils import parsedate_to_datetime
from typing import Final

from chronosdb.node.frontends.webhooks.blame import Blame
from chronosdb.node.frontends.webhooks.line import Line

#: The pause after a failure, which also slows a webhook whose concurrency is 1.
_PAUSE_S: Final = 0.25
#: The concurrency that an answer restores.
_GROWTH: Final = 0.25
#: Probes are a quarter of the outage's length apart, within these bounds.
_PROBE_MIN_S: Final = 1.0
_PROBE_MAX_S: Final = 30.0
#: The longest that `Retry-After` delays its event, and the webhook's other events.
_DELAY_MAX_S: Final = 86_400.0
_HOLD_MAX_S: Final = 3_600.0


class CallControl:
    """Decides how many calls one endpoint gets, and when. Times are monotonic seconds."""

    def __init__(self, limit: int) -> None:
        self.blame = Blame()
        self.line = Line()
        #: How often the concurrency was halved.
        self.slowdowns = 0
        self._limit = limit
        self._window = float(limit)
        self._hold_until_s = self._probe_at_s = 0.0

    @property
    def resume_at_s(self) -> float:
        """The time before which no call may start."""
        return max(self._hold_until_s, self._probe_at_s if self.blame.is_down else 0.0)

    def is_slowed(self, now_s: float) -> bool:
        """Return whether fewer calls are allowed than the configured concurrency."""
        return self.allowed(now_s) < self._limit

    def allowed(self, now_s: float) -> int:
        """Return the number of calls that may be in progress; 0 if none may start now."""
        if now_s < self.resume_at_s:
            return 0
        return 1 if self.blame.is_down else int(self._window)

    def set_limit(self, limit: int) -> None:
        """Change the configured concurrency."""
        self._window = limit if self._window >= self._limit else min(self._window, limit)
        self._limit = limit

    def speed_up(self) -> None:
        """Record an answer."""
        self._window = min(self._window + _GROWTH, self._limit)

    def slow_down(
        self, slowdowns: int, now_s: float, retry_after_s: float, *, is_repeat: bool
    ) -> None:
        """Record a failure of a call that began after `slowdowns` others.

        Calls that fail together halve the concurrency once. `is_repeat` is for an event that reached
        the endpoint and has failed before. It says little, so the next probe follows soon.
        """
        if slowdowns == self.slowdowns:
            self.slowdowns += 1
            self._window = max(self._window / 2, 1)
        hold_s = min(max(retry_after_s, _PAUSE_S), _HOLD_MAX_S)
        self._hold_until_s = max(self._hold_until_s, now_s + hold_s)
        outage_s = 0 if is_repeat else self.blame.outage_s(now_s)
        self._probe_at_s = now_s + min(max(outage_s / 4, _PROBE_MIN_S), _PROBE_MAX_S)


def retry_after_s(value: bytes, now_ms: int) -> float:
    """Parse a `Retry-After` header, given in seconds or as a date. Return 0 if it is invalid."""
    if value.isdigit():
        return min(float(value), _DELAY_MAX_S)
    try:
        date = parsedate_to_datetime(value.decode())
        seconds = date.replace(tzinfo=date.tzinfo or dt.UTC).timestamp() - now_ms / 1000
    except ValueError, OverflowError:
        return 0.0
    return min(max(seconds, 0.0), _DELAY_MAX_S)
