"""Latency percentiles for tables and plots."""

from collections.abc import Sequence
from typing import Final

#: The percentiles shown in tables.
SPREAD: Final = ("p50 ms", "p99 ms", "p99.9 ms", "max ms")

#: The percentiles shown in plots, denser in the tail.
CURVE: Final = (1, 5, 10, 25, 50, 75, 90, 95, 98, 99, 99.5, 99.8, 99.9, 99.95, 99.99)


def quantile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank quantile of sorted values; `share` is between 0 and 1."""
    assert ordered, "cannot compute a quantile of no values"
    assert 0 <= share <= 1, share
    rank = min(int(len(ordered) * share), len(ordered) - 1)
    return ordered[rank]


def spread(values_ms: Sequence[float]) -> dict[str, float]:
    """Return the median, tail percentiles and maximum of latencies."""
    ordered = sorted(values_ms)
    return {
        "p50 ms": quantile(ordered, 0.5),
        "p99 ms": quantile(ordered, 0.99),
        "p99.9 ms": quantile(ordered, 0.999),
        "max ms": ordered[-1],
    }


def curve(values_ms: Sequence[float]) -> dict[str, float]:
    """Return the percentiles for a distribution plot, including those of `spread`."""
    ordered = sorted(values_ms)
    points = {f"p{percent:g} ms": quantile(ordered, percent / 100) for percent in CURVE}
    return points | spread(ordered)
