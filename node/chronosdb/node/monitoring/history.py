"""The last hour of activity. Each node samples its own counters, whether or not anyone watches."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
import trio
from msgspec import Struct

from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.monitoring.timeline import percentile
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.messages.reports import FAILED_OUTCOMES

PERIOD_MS: Final = 10_000
_PERIODS: Final = 360
#: A period keeps the total, and the counts of this many of the busiest topics: 25 MB at most.
_TOPICS_MAX: Final = 350
#: The time that every node gets to sample a period before it is shown.
_SETTLE_MS: Final = 1000
_TOPICS_PER_TURN: Final = 256


class Period(Struct, frozen=True):
    """What happened in ten seconds. A failed attempt was followed by a retry or a dead letter."""

    end_ms: int
    duration_ms: int
    published: int
    fired: int
    acked: int
    failed: int
    p50_ms: int | None
    p99_ms: int | None


class History(Struct, frozen=True):
    """The periods of the last hour, oldest first. Counts before `complete_ms` may be too low."""

    now_ms: int
    complete_ms: int
    periods: list[Period]


class _Counts(NamedTuple):
    """The start of a row of counts. The lateness histogram follows."""

    published: int = 0
    fired: int = 0
    acked: int = 0
    failed: int = 0


_ACKED: Final = _Counts._fields.index("acked")


@dataclass(frozen=True, slots=True)
class _Sample:
    """The growth of this node's counters in one period."""

    end_ms: int
    total: list[int]
    #: The busiest topics' ids and rows, and whether they are all that were active.
    topics: Int64s
    rows: Int64s
    is_whole: bool

    def of(self, topics: Int64s | None) -> list[int]:
        if topics is None or not self.total:
            return self.total
        chosen = self.rows[np.isin(self.topics, topics)]
        return chosen.sum(axis=0).tolist() if len(chosen) else []


class Histories:
    """Keeps this node's history in memory, and merges those of all nodes on request."""

    def __init__(
        self, broker: Broker, metadata: Metadata, fanout: Fanout, now_ms: Callable[[], int]
    ) -> None:
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._now_ms = now_ms
        self._samples = deque[_Sample](maxlen=_PERIODS)
        #: By topic id: its counters, which are replaced if it leaves and returns, and their values.
        self._last: dict[int, tuple[Counters, list[int]]] = {}
        fanout.serve(f.ReportHistory, self._report)

    async def run(self) -> None:
        """Sample at each multiple of the period on the wall clock, until cancelled."""
        wait_ms = PERIOD_MS - self._now_ms() % PERIOD_MS
        while True:
            await trio.sleep(wait_ms / 1000)
            end_ms = round(self._now_ms() / PERIOD_MS) * PERIOD_MS
            sample = _sample(end_ms, await self._growth())
            while self._samples and self._samples[-1].end_ms >= end_ms:  # The clock stepped back.
                self._samples.pop()
            self._samples.append(sample)
            wait_ms = min(max(0, end_ms + PERIOD_MS - self._now_ms()), 2 * PERIOD_MS)

    async def read(self, topics: list[int] | None) -> History:
        """Return the cluster's history of the topics with these ids, or of all."""
        responses = await self._fanout.request_all(f.ReportHistory(topics), f.HistoryReport)
        reports = [one for one in responses.values() if isinstance(one, f.HistoryReport)]
        now_ms = self._now_ms()
        rows: dict[int, list[list[int]]] = {}
        for report in reports:
            for end_ms, row in report.periods.items():
                if _SETTLE_MS <= now_ms - end_ms < _PERIODS * PERIOD_MS:
                    rows.setdefault(end_ms, []).append(row)
        is_silent = len(reports) < len(responses) or any(
            not node.has_left and name not in responses
            for name, node in self._metadata.view.nodes.items()
        )
        complete_ms = now_ms if is_silent else max((r.since_ms for r in reports), default=now_ms)
        return History(now_ms, complete_ms, [_period(*one) for one in sorted(rows.items())])

    async def _growth(self) -> dict[int, list[int]]:
        """Return how much each active topic's counts have grown since the previous call."""
        before = self._last
        self._last = {}
        growth = {}
        for count, info in enumerate(list(self._broker.topics()), 1):
            if (counters := self._broker.node_counters.of(info.id)) is not None:
                row = _row(counters, info.name)
                self._last[info.id] = counters, row
                known, earlier = before.get(info.id, (None, row))
                if known is not counters:
                    earlier = [0] * len(row)
                # An early ack is taken back when its job fails, so later successes make up for that.
                row[_ACKED] = max(row[_ACKED], earlier[_ACKED])
                if row != earlier:
                    growth[info.id] = [new - old for new, old in zip(row, earlier, strict=True)]
            if count % _TOPICS_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
        return growth

    async def _report(self, _peer: str, request: f.ReportHistory) -> f.HistoryReport:
        topics = None if request.topics is None else np.array(request.topics, np.int64)
        samples = list(self._samples)
        periods = {}
        since_ms = samples[0].end_ms - PERIOD_MS if samples else self._now_ms()
        for count, sample in enumerate(samples, 1):
            periods[sample.end_ms] = sample.of(topics)
            if not (topics is None or sample.is_whole or np.isin(topics, sample.topics).all()):
                since_ms = sample.end_ms
            if count % 32 == 0:
                await trio.lowlevel.checkpoint()
        return f.HistoryReport(since_ms, periods)


def _row(counters: Counters, topic: str) -> list[int]:
    # A dead letter that is retried counts as acked in its own topic, which is no success.
    acked = 0 if topic.endswith(SUFFIX) else counters.settled[SettleReason.ACKED]
    acked -= sum(counters.noted[status] for status in (*FAILED_OUTCOMES, "lost"))
    failed = counters.failed + counters.noted["lost"]
    return [
        *_Counts(counters.published, counters.fired, acked, failed),
        *counters.lateness_ms.counts,
    ]


def _sample(end_ms: int, growth: dict[int, list[int]]) -> _Sample:
    topics = np.array(list(growth), np.int64)
    rows = np.array(list(growth.values()), np.int64)
    if not growth:
        return _Sample(end_ms, [], topics, rows, is_whole=True)
    busiest = np.argsort(-rows.sum(axis=1))[:_TOPICS_MAX]
    total = rows.sum(axis=0).tolist()
    return _Sample(end_ms, total, topics[busiest], rows[busiest], len(growth) <= _TOPICS_MAX)


def _period(end_ms: int, rows: Sequence[list[int]]) -> Period:
    total = list(map(sum, zip(*filter(None, rows), strict=False)))
    counts = _Counts(*total[: len(_Counts._fields)])
    late = total[len(_Counts._fields) :]
    return Period(end_ms, PERIOD_MS, *counts, percentile(late, 0.5), percentile(late, 0.99))
