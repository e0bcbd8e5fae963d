"""One metric as it is now, for whoever writes the page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Metric:
    """A gauge, or with `counts` a counter, of one or several values."""

    name: str
    text: str
    labels: Sequence[str] = ()
    #: A value for each combination of labels; there are only so many.
    samples: Sequence[tuple[Sequence[str], float]] = ()
    counts: bool = False


def single_metric(name: str, text: str, value: float, *, counts: bool = False) -> Metric:
    """One without labels."""
    return Metric(name, text, samples=(((), value),), counts=counts)
