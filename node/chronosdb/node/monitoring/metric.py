"""A snapshot of a metric, independent of the exposition format."""

from collections.abc import Sequence
from dataclasses import dataclass

from chronosdb.node.runtime.resources.budget import Budget

_USED = "Memory held for clients."
_EVICTED = "Stalled connections and replays dropped to free that memory."


@dataclass(frozen=True, slots=True)
class Metric:
    """A metric and its current values. The `counts` flag marks a counter, as opposed to a gauge."""

    name: str
    text: str
    labels: Sequence[str] = ()
    #: One value per combination of labels. The number of combinations must be bounded.
    samples: Sequence[tuple[Sequence[str], float]] = ()
    counts: bool = False


def single_metric(name: str, text: str, value: float, *, counts: bool = False) -> Metric:
    """Build a metric with one value and no labels."""
    return Metric(name, text, samples=(((), value),), counts=counts)


def budget_metrics(*budgets: Budget) -> list[Metric]:
    """Describe the memory that is held for clients."""
    used = [((one.setting,), float(one.used)) for one in budgets]
    evicted = [((one.setting,), float(one.evictions)) for one in budgets]
    return [
        Metric("client_buffer_bytes", _USED, ["budget"], used),
        Metric("client_evictions", _EVICTED, ["budget"], evicted, counts=True),
    ]
