"""Statistics for `chronos bench`. This module performs no I/O and reads no clock."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final, NamedTuple

#: The lateness quantiles to report, in display order.
_QUANTILES: Final[Mapping[str, float]] = {
    "lateness_p50_ms": 0.5,
    "lateness_p99_ms": 0.99,
    "lateness_p99.9_ms": 0.999,
    "lateness_max_ms": 1.0,
}


class Spread(NamedTuple):
    """The median and range of one measurement across all rounds."""

    median: float
    lowest: float
    highest: float


@dataclass(slots=True)
class Round:
    """The measurements of one benchmark round, which publishes and consumes a set of events."""

    events: int
    first_offset: int
    #: Seconds from the first publish request to the last response.
    publish_s: float = 0.0
    #: Seconds from the first due time until the last event was received.
    deliver_s: float = 0.0
    #: Histogram of lateness: milliseconds → number of events.
    lateness_ms: Counter[int] = field(default_factory=Counter)
    #: Number of redeliveries.
    repeated: int = 0
    _seen: bytearray = field(init=False)

    def __post_init__(self) -> None:
        self._seen = bytearray(self.events)

    @property
    def missing(self) -> int:
        """The number of events not yet received."""
        return self.events - self.lateness_ms.total()

    @property
    def early(self) -> int:
        """The number of events delivered before their due time."""
        return sum(count for ms, count in self.lateness_ms.items() if ms < 0)

    def received(self, offset: int, lateness_ms: int) -> None:
        """Record that an event was received, and how long after its due time it was sent.

        An event seen before, or from another benchmark round, is only counted as a redelivery.
        """
        index = offset - self.first_offset
        if not 0 <= index < self.events or self._seen[index]:
            self.repeated += 1
            return
        self._seen[index] = 1
        self.lateness_ms[lateness_ms] += 1

    def figures(self) -> dict[str, float]:
        """Return the rates and lateness quantiles of a completed round."""
        assert not self.missing
        return {
            "published_per_s": round(self.events / self.publish_s, 1),
            "delivered_per_s": round(self.events / self.deliver_s, 1),
            **{name: _quantile(self.lateness_ms, share) for name, share in _QUANTILES.items()},
        }


def spreads(rounds: Sequence[Mapping[str, float]]) -> dict[str, Spread]:
    """Return the median, minimum and maximum of each measurement."""
    columns = {name: [one[name] for one in rounds] for name in rounds[0]}
    return {name: Spread(median(c), min(c), max(c)) for name, c in columns.items()}


def _quantile(counts: Counter[int], share: float) -> int:
    """Return a histogram's nearest-rank quantile; for example, `share` 0.99 gives p99."""
    wanted = share * counts.total()
    reached = 0
    for value, count in sorted(counts.items()):
        reached += count
        if reached >= wanted:
            return value
    raise AssertionError("cannot compute a quantile of an empty histogram")
