"""The clock from which a client counts relative times, such as `after=`.

It is the machine's own clock, corrected if that differs from a node's by more than the node allows.
"""

import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from chronosdb.client.runtime.seams import monotonic_ms

#: It has no NullHandler, so that the warning reaches stderr even if logging is not configured.
_log: Final = logging.getLogger("chronosdb.clock")

#: A correction is measured again this often, because the node's clock may have been the wrong one.
_REFRESH_MS: Final = 10_000


class _Reading(NamedTuple):
    """A comparison with a node's clock."""

    #: What to add to the client's clock; 0 if the clocks agree.
    correction_ms: int
    #: The largest difference that the node tolerates.
    skew_ms: int
    #: The client's wall clock and monotonic clock at that moment.
    own_ms: int
    steady_ms: int


class WallClock:
    """The client's clock, corrected by the latest reading of a node's. Any thread may read it."""

    def __init__(
        self, own_ms: Callable[[], int], steady_ms: Callable[[], int] = monotonic_ms
    ) -> None:
        self.own_ms = own_ms
        self._steady_ms = steady_ms
        self._reading: _Reading | None = None
        self._has_warned = False

    def now_ms(self) -> int:
        """Return the time in epoch ms."""
        reading = self._reading
        if reading is None or not reading.correction_ms:
            return self.own_ms()
        step_ms = self._step_ms(reading)
        if step_ms > reading.skew_ms:  # The clock was set right, or the machine was suspended.
            return self.own_ms()
        # A clock that was set back or stands still does not change what time it is on the node.
        return (
            self.own_ms() + reading.correction_ms - (step_ms if -step_ms > reading.skew_ms else 0)
        )

    @property
    def wants_reading(self) -> bool:
        """Whether the node should be asked for its time again."""
        reading = self._reading
        if reading is None:
            return False
        is_old = self._steady_ms() - reading.steady_ms >= _REFRESH_MS
        has_stepped = abs(self._step_ms(reading)) > reading.skew_ms
        return has_stepped or (is_old and reading.correction_ms != 0)

    def compare(self, node_ms: int, asked_ms: int, skew_ms: int) -> None:
        """Compare our clock with the node's time `node_ms`, which has just arrived.

        `asked_ms` is our own time when the request was sent. A difference of up to `skew_ms` is
        tolerated, and a larger one is corrected from now on.
        """
        own_ms = self.own_ms()
        if not skew_ms or not 0 <= own_ms - asked_ms <= skew_ms:
            # The node states no tolerance, or the response was too slow for a useful comparison.
            return
        differs = not asked_ms - skew_ms <= node_ms <= own_ms + skew_ms
        # The node read its clock between our request and now. Assume the earliest moment: that
        # gives the largest correction, which makes no event early.
        correction_ms = node_ms - asked_ms if differs else 0
        self._reading = _Reading(correction_ms, skew_ms, own_ms, self._steady_ms())
        if differs and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "this machine's clock is %.1f s %s the ChronosDB node's, so relative times count"
                " from the node's; synchronize both, for example with NTP",
                abs(correction_ms) / 1000,
                "behind" if correction_ms > 0 else "ahead of",
            )

    def _step_ms(self, reading: _Reading) -> int:
        """Return how far the client's clock was set ahead since a reading."""
        passed_ms = self._steady_ms() - reading.steady_ms
        return self.own_ms() - reading.own_ms - passed_ms
