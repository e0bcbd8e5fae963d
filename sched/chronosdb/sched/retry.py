"""The retry policy for failed deliveries: backoff and the limit on attempts."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from chronosdb.sched.errors import PolicyError

#: Attempt and failure counts saturate at this value.
ATTEMPTS_MAX: Final = 2**16 - 1
DURATION_MAX_MS: Final = 366 * 24 * 3_600_000
MULTIPLIER_MAX: Final = 100.0


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """A group's policy for failed deliveries: exponential backoff with jitter.

    The delay after failure n is `backoff_ms * multiplier ** (n - 1)`, capped at `backoff_max_ms`.
    Jitter only shortens the delay, so that retries at the cap are spread out too.

    Raises:
        PolicyError: a setting is out of range.
    """

    #: Failures after which an event goes to the dead-letter topic.
    max_attempts: int = 5
    #: If False, events are retried forever.
    gives_up: bool = True
    #: How long a member may hold an event without acking or extending.
    ack_timeout_ms: int = 30_000
    #: The wait after the first failure.
    backoff_ms: int = 1_000
    #: The longest wait.
    backoff_max_ms: int = 60_000
    #: How much longer each wait is than the one before.
    multiplier: float = 2.0
    #: The largest fraction by which a wait is randomly shortened, 0 to 1.
    jitter: float = 0.2
    #: First deliveries pause while this many failed ones wait to be retried or dead-lettered.
    max_waiting: int = 2_000_000

    def __post_init__(self) -> None:
        _check("max_attempts", self.max_attempts, 1, ATTEMPTS_MAX)
        _check("ack_timeout_ms", self.ack_timeout_ms, 1, DURATION_MAX_MS)
        _check("backoff_max_ms", self.backoff_max_ms, 0, DURATION_MAX_MS)
        if self.backoff_max_ms < self.backoff_ms <= DURATION_MAX_MS:
            raise PolicyError(
                f"backoff_ms is {self.backoff_ms}: it must be from 0 to {self.backoff_max_ms},"
                " unless you raise backoff_max_ms too"
            )
        _check("backoff_ms", self.backoff_ms, 0, self.backoff_max_ms)
        _check("multiplier", self.multiplier, 1, MULTIPLIER_MAX)
        _check("jitter", self.jitter, 0, 1)
        _check("max_waiting", self.max_waiting, 1, math.inf)

    def overridden(self, settings: Mapping[str, int]) -> RetryPolicy:
        """Return this policy with a group's own settings, and `backoff_ms` limited to the cap."""
        if not settings:
            return self
        cap_ms = settings.get("backoff_max_ms", self.backoff_max_ms)
        return replace(
            self,
            max_attempts=settings.get("max_attempts", self.max_attempts),
            ack_timeout_ms=settings.get("ack_timeout_ms", self.ack_timeout_ms),
            backoff_ms=min(settings.get("backoff_ms", self.backoff_ms), cap_ms),
            backoff_max_ms=cap_ms,
        )

    def exhausted(self, failures: int) -> bool:
        """Tell whether an event must be dead-lettered after this number of failures."""
        return self.gives_up and failures >= self.max_attempts

    def delay_ms(self, failures: int, unit: float) -> int:
        """Return the retry delay after failure number `failures`, counted from 1.

        `unit` is a random number in [0, 1) for jitter.
        """
        assert failures >= 1
        assert 0 <= unit < 1
        return round(self._full_delay_ms(failures) * (1 - self.jitter * unit))

    def _full_delay_ms(self, failures: int) -> float:
        """Return the retry delay before jitter."""
        if self.backoff_ms == 0:
            return 0
        # Compared as logarithms, because the power itself may not fit a float.
        steps = min(failures - 1, ATTEMPTS_MAX)
        if steps * math.log(self.multiplier) >= math.log(self.backoff_max_ms / self.backoff_ms):
            return self.backoff_max_ms
        return self.backoff_ms * self.multiplier**steps


def _check(name: str, value: float, least: float, most: float) -> None:
    if not least <= value <= most:  # also refuses NaN
        raise PolicyError(f"{name} is {value}: it must be from {least} to {most}")
