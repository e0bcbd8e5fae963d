"""Capped exponential backoff with jitter."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Backoff:
    """Delays that start at `first_s` and grow by `multiplier` up to `cap_s`.

    Each delay is randomly shortened by up to half, so that clients do not retry in lockstep.
    """

    first_s: float = 0.05
    cap_s: float = 2.0
    multiplier: float = 2.0

    def __post_init__(self) -> None:
        assert 0 < self.first_s <= self.cap_s, "waits must be positive and within the cap"
        assert self.multiplier >= 1, "waits must not shrink"

    def delays_s(self, unit: Callable[[], float]) -> Iterator[float]:
        """Yield delays in seconds forever. `unit` returns random floats in [0, 1)."""
        whole = self.first_s
        while True:
            yield whole * (1 - unit() / 2)
            whole = min(self.cap_s, whole * self.multiplier)
