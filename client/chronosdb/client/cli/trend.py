"""Rates, recent lateness and sparklines, derived from successive samples of node statistics."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from chronosdb.client import NodeStats, TopicStats

#: Lateness quantiles cover the deliveries within this window.
_WINDOW_MS: Final = 60_000
_BARS: Final = " ▁▂▃▄▅▆▇█"


@dataclass(frozen=True, slots=True)
class TopicTrend:
    """A topic's latest statistics and per-second rates. Rates are None until the second sample."""

    now: TopicStats
    published: float | None
    fired: float | None
    delivered: float | None
    settled: float | None
    #: Upper bounds on the last minute's lateness; None if nothing was delivered.
    late_p50_ms: float | None
    late_p99_ms: float | None

    def due_within(self, minutes: int) -> int:
        """Count the events due within the next `minutes`."""
        return sum(self.now.upcoming[:minutes])


class Trend:
    """A sliding window of the node statistics sampled in the last minute.

    The window is cleared when counters reset, after a node restarts or a topic is recreated.
    """

    def __init__(self) -> None:
        #: Oldest first. All samples come from one incarnation of one node.
        self._samples: deque[NodeStats] = deque()

    def add(self, node: NodeStats) -> list[TopicTrend]:
        """Add a sample of node statistics; return each topic's event rates and delivery delays."""
        samples = self._samples
        if samples and _counters_reset(samples[-1], node):
            samples.clear()
        while len(samples) > 1 and samples[1].now_ms <= node.now_ms - _WINDOW_MS:
            samples.popleft()
        samples.append(node)
        first, last = _by_name(samples[0]), _by_name(samples[max(0, len(samples) - 2)])
        seconds = (node.now_ms - samples[max(0, len(samples) - 2)].now_ms) / 1000
        bounds = node.lateness_bounds_ms
        return [
            _topic(topic, first.get(topic.name), last.get(topic.name), seconds, bounds)
            for topic in node.topics
        ]


def quantile(counts: Sequence[int], bounds: Sequence[float], share: float) -> float | None:
    """Estimate a quantile of a histogram, or return None if the histogram is empty.

    For p99, pass `share=0.99`. The result is the upper bound of the bucket that holds the quantile,
    which is infinity for the last bucket.
    """
    wanted = share * sum(counts)
    reached = 0
    for count, bound in zip(counts, [*bounds, float("inf")], strict=True):
        reached += count
        if count and reached >= wanted:
            return bound
    return None


def bars(counts: Sequence[int], width: int) -> str:
    """Render `counts` as a sparkline of `width` bars, scaled to the highest bar."""
    assert len(counts) % width == 0
    step = len(counts) // width
    sums = [sum(counts[i : i + step]) for i in range(0, len(counts), step)]
    top = max(sums)
    # Round up, so that a single event among millions stays visible.
    return "".join(_BARS[-(-value * (len(_BARS) - 1) // top) if top else 0] for value in sums)


def _topic(
    now: TopicStats,
    first: TopicStats | None,
    last: TopicStats | None,
    seconds: float,
    bounds: Sequence[int],
) -> TopicTrend:
    def rate(name: str) -> float | None:
        if last is None or seconds <= 0:
            return None
        grown: int = getattr(now, name) - getattr(last, name)
        return grown / seconds

    before = [0] * len(now.lateness) if first is None else first.lateness
    recent = [a - b for a, b in zip(now.lateness, before, strict=True)]
    return TopicTrend(
        now,
        rate("published"),
        rate("fired"),
        rate("delivered"),
        rate("settled"),
        quantile(recent, bounds, 0.5),
        quantile(recent, bounds, 0.99),
    )


def _counters_reset(before: NodeStats, node: NodeStats) -> bool:
    if (before.node_id, before.started_ms) != (node.node_id, node.started_ms):
        return True
    known = _by_name(before)
    return any(
        topic.name in known and topic.published < known[topic.name].published
        for topic in node.topics
    )


def _by_name(node: NodeStats) -> dict[str, TopicStats]:
    return {topic.name: topic for topic in node.topics}
