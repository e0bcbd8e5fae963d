"""The cluster-wide timeline: collected once for all viewers, and not at all without one."""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from math import inf
from typing import Final

import numpy as np
import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.monitoring.timeline_report import TimelineReporter, axes_at
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.writing.counters import LATENESS_MS
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.raft import TopicInfo
from chronosdb.wire import messages as m

#: How long a collection is reused.
_FRESH_S: Final = 2.0
#: The activity history keeps this much, and skips periods in which nobody was polling.
_HISTORY_MS: Final = 180_000
_PERIOD_MAX_S: Final = 30.0
#: Summaries are cached for this many distinct sets of visible topics.
_SUMMARIES_MAX: Final = 32


@dataclass(frozen=True, slots=True)
class _Period:
    """The growth of `TimelineReport.totals` between two collections, for the active topics."""

    end_ms: int
    duration_ms: int
    growth: dict[str, Int64s]
    summaries: dict[frozenset[str], m.Activity] = field(default_factory=dict)

    def summary(self, topics: frozenset[str]) -> m.Activity:
        if topics not in self.summaries:
            if len(self.summaries) == _SUMMARIES_MAX:
                self.summaries.clear()
            rows = [row for name, row in self.growth.items() if name in topics]
            published, fired, *late = np.sum(rows, axis=0).tolist() if rows else (0, 0)
            p50 = percentile(late, 0.5)
            p99 = percentile(late, 0.99)
            activity = m.Activity(self.end_ms, self.duration_ms, published, fired, p50, p99)
            self.summaries[topics] = activity
        return self.summaries[topics]


class Timelines:
    """Merges the reports of all nodes."""

    def __init__(
        self, broker: Broker, metadata: Metadata, fanout: Fanout, now_ms: Callable[[], int]
    ) -> None:
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._now_ms = now_ms
        self._collecting = trio.Lock()
        self._collected_s = -inf
        self._collected_ms = 0
        self._topics: dict[int, m.TopicTimeline] = {}
        self._reports: dict[str, f.TimelineReport] = {}
        self._history = deque[_Period]()
        fanout.serve(f.ReportTimeline, TimelineReporter(broker).report)

    async def read(self, is_visible: Callable[[str], bool]) -> m.Timeline:
        """Return the timeline of the visible topics."""
        async with self._collecting:
            if trio.current_time() - self._collected_s >= _FRESH_S:
                await self._collect()
        topics = [
            self._topics.get(info.id) or _created_since(info)
            for info in self._broker.topics()
            if is_visible(info.name)
        ]
        names = frozenset(topic.name for topic in topics)
        activity = [period.summary(names) for period in self._history]
        return m.Timeline(self._collected_ms, axes_at(self._collected_ms), topics, activity)

    async def _collect(self) -> None:
        now_ms = self._now_ms()
        topics = self._broker.topics()
        responses = await self._fanout.request_all(f.ReportTimeline(now_ms), f.TimelineReport)
        reports = {n: one for n, one in responses.items() if isinstance(one, f.TimelineReport)}
        parts = defaultdict(list)
        for report in reports.values():
            for part in report.topics:
                parts[part.name].append(part)
        self._topics = {info.id: _merge(info, parts[info.name]) for info in topics}
        elapsed_s = trio.current_time() - self._collected_s
        if elapsed_s <= _PERIOD_MAX_S:
            growth = _growth(self._reports, reports)
            self._history.append(_Period(now_ms, round(elapsed_s * 1000), growth))
        while self._history and not 0 <= now_ms - self._history[0].end_ms < _HISTORY_MS:
            self._history.popleft()
        self._reports = reports
        self._collected_ms = now_ms
        self._collected_s = trio.current_time()


def _merge(info: TopicInfo, parts: Sequence[m.TopicTimeline]) -> m.TopicTimeline:
    lag = Counter[str]()
    for part in parts:
        lag.update(part.lag)
    return m.TopicTimeline(
        name=info.name,
        partitions=info.partitions,
        unknown=max(0, info.partitions - sum(part.partitions - part.unknown for part in parts)),
        pending=sum(part.pending for part in parts),
        overdue_ms=max((part.overdue_ms for part in parts), default=0),
        dead_letters=sum(part.dead_letters for part in parts),
        lag=dict(lag),
        due=list(map(sum, zip_longest(*(part.due for part in parts), fillvalue=0))),
        log_bytes=sum(part.log_bytes for part in parts),
    )


def _created_since(info: TopicInfo) -> m.TopicTimeline:
    """Describe a topic that is newer than the collection, when it had no events."""
    return replace(_merge(info, ()), unknown=0)


def _growth(
    before: Mapping[str, f.TimelineReport], after: Mapping[str, f.TimelineReport]
) -> dict[str, Int64s]:
    """Sum the growth of each topic's totals over the nodes that reported both times."""
    growth: dict[str, Int64s] = {}
    for node in before.keys() & after.keys():
        for topic, totals in after[node].totals.items():
            earlier = before[node].totals.get(topic, 0)
            if totals != earlier:
                grown = np.subtract(totals, earlier)
                has_restarted = grown.min() < 0
                growth[topic] = np.add(totals if has_restarted else grown, growth.get(topic, 0))
    return growth


def percentile(histogram: Sequence[int], share: float) -> int | None:
    """Return the bound of the lateness bucket that holds a percentile, or None without data."""
    if not any(histogram):
        return None
    bucket = int(np.cumsum(histogram).searchsorted(share * sum(histogram)))
    return LATENESS_MS[min(bucket, len(LATENESS_MS) - 1)]
