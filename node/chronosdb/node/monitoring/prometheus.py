"""Renders `/metrics` in the Prometheus text format. Only this module imports the library.

Components count in plain integers. A scrape reads them on the event loop, a few partitions at a
time, and renders the text in a thread. docs/metrics.md lists every metric.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from typing import Final

import trio
from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
)
from prometheus_client.metrics_core import (
    Metric as MetricFamily,
)
from prometheus_client.registry import Collector

from chronosdb.node.broker.broker import Broker
from chronosdb.node.monitoring.group_lag import group_metrics
from chronosdb.node.monitoring.loop_lag import LoopLag
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.monitoring.readings import Reading, Traffic, combined, read_topics
from chronosdb.node.partition.delivering.reasons import REPEATING
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.writing.counters import Bypass, DiskCounters
from chronosdb.node.partition.writing.histogram import Histogram
from chronosdb.node.runtime.environment import Environment
from chronosdb.wire.errors import Conflict, Overloaded

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4
#: The number of topics that get their own series. Newer topics are summed.
TOPICS_MAX: Final = 1000
#: A label value that is not a valid topic name.
OTHER_TOPICS: Final = "(other)"
#: Error codes exported even at zero, so that their first occurrence shows as an increase.
_CODES: Final = frozenset({Conflict.code, Overloaded.code})

_COUNTERS: Final[Sequence[tuple[str, str, Callable[[Reading], int]]]] = (
    ("events_published", "Events stored.", lambda r: r.counters.published),
    (
        "events_duplicate",
        "Published events that were recognized as duplicates.",
        lambda r: r.counters.duplicates,
    ),
    (
        "events_fired",
        "Events that became due and were given a position.",
        lambda r: r.counters.fired,
    ),
    ("events_cancelled", "Pending events cancelled.", lambda r: r.counters.cancelled),
    (
        "events_rescheduled",
        "Reschedules of pending events.",
        lambda r: r.counters.rescheduled,
    ),
    (
        "deliveries",
        "Events sent to consumers, including redeliveries.",
        lambda r: r.counters.delivered,
    ),
    ("kafka_fetched_events", "Events sent to Kafka consumers.", lambda r: r.counters.fetched),
    (
        "kafka_fetched_bytes",
        "Bytes of records sent to Kafka consumers.",
        lambda r: r.counters.fetched_bytes,
    ),
    (
        "deliveries_retried",
        "Deliveries that failed (nack, ack timeout) and are tried again.",
        lambda r: r.counters.retried,
    ),
    (
        "jobs_failed",
        "Jobs that have failed for good: dead letters, and failures that workers have reported.",
        lambda r: r.counters.noted["failed"] + r.counters.settled[SettleReason.DEAD_LETTERED],
    ),
    (
        "jobs_lost",
        "Jobs that were acked early, and whose worker has gone without reporting an end.",
        lambda r: r.counters.noted["lost"],
    ),
    (
        "members_missing",
        "Members that did not report their running jobs to a new leader, once per partition.",
        lambda r: r.counters.missing_members,
    ),
    (
        "events_carried",
        "Events stored again because the oldest part of a log was deleted.",
        lambda r: r.counters.carried,
    ),
    (
        "log_dropped_bytes",
        "Bytes of log segments deleted.",
        lambda r: r.counters.dropped_bytes,
    ),
    (
        "publishes_throttled",
        "Batches refused because checkpoints lagged.",
        lambda r: r.counters.throttled,
    ),
)
_GAUGES: Final[Sequence[tuple[str, str, Callable[[Reading], float]]]] = (
    ("partitions", "Partitions that this node serves.", lambda r: r.partitions),
    ("events_pending", "Events stored, neither fired nor cancelled.", lambda r: r.pending),
    (
        "firing_overdue_seconds",
        "Time that the oldest due event has been waiting to fire.",
        lambda r: r.overdue_ms / 1000,
    ),
    (
        "group_lag_events",
        "Fired but unsettled events of the slowest consumer group.",
        lambda r: r.max_lag,
    ),
    ("deliveries_leased", "Deliveries currently leased to consumers.", lambda r: r.leased),
    (
        "deliveries_waiting",
        "Failed deliveries that wait for their next attempt.",
        lambda r: r.waiting,
    ),
    (
        "effects_waiting",
        "Effects of committed transactions that wait for another partition.",
        lambda r: r.unrelayed,
    ),
    (
        "effects_waiting_seconds",
        "Age of the oldest effect that waits for another partition.",
        lambda r: r.unrelayed_ms / 1000,
    ),
    (
        "dead_letters_waiting",
        "Deliveries that are out of attempts and not in the dead-letter topic yet.",
        lambda r: r.dead_letters,
    ),
    (
        "groups_paused",
        "Groups paused by a limit of waiting retries, dead letters or keys, once per partition.",
        lambda r: r.paused,
    ),
    (
        "checkpoint_lag_bytes",
        "Log bytes written since the last checkpoint, maximum over partitions.",
        lambda r: r.checkpoint_lag_bytes,
    ),
    (
        "log_time_ahead_seconds",
        "How far the newest record's timestamp is ahead of the clock.",
        lambda r: r.log_ahead_ms / 1000,
    ),
    (
        "wheel_timers",
        "Timing wheel entries, including stale ones of cancelled and rescheduled events.",
        lambda r: r.wheel_timers,
    ),
    ("wheel_bytes", "Memory of the timing wheel.", lambda r: r.wheel_bytes),
    ("index_bytes", "Disk space of the event index.", lambda r: r.index_bytes),
    (
        "unindexed_bytes",
        "Bytes of log that the event index does not cover.",
        lambda r: r.unindexed_bytes,
    ),
)


class PrometheusExporter:
    """Serves Prometheus scrapes, one at a time."""

    def __init__(
        self,
        env: Environment,
        broker: Broker,
        *,
        version: str,
        traffic: Callable[[], Traffic],
        loop_lag: LoopLag,
        extra_metrics: Callable[[], Awaitable[Sequence[Metric]]],
    ) -> None:
        self._env = env
        self._broker = broker
        self._version = version
        self._traffic = traffic
        self._loop_lag = loop_lag
        self._extra_metrics = extra_metrics
        self._lock = trio.Lock()
        # A private registry keeps other code in the process from adding metrics.
        self._process = CollectorRegistry()
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=self._process)

    async def scrape(self, is_visible: Callable[..., bool] = lambda *_names: True) -> bytes:
        """Render the node's metrics. `is_visible` takes a topic, or a topic and a group."""
        async with self._lock:
            topics = await read_topics(self._broker, self._env.clock.now_ms())
            topics = [reading for reading in topics if is_visible(reading.topic)]
            node = [
                *map(_family, await group_metrics(self._env, self._broker, topics, is_visible)),
                *_disk_families(self._broker.node_counters.disk),
                _info("build", "The running ChronosDB version.", {"version": self._version}),
                *_traffic(self._traffic()),
                _seconds(
                    "event_loop_lag",
                    "Delay of the event loop in waking a task after a 100 ms sleep.",
                    self._loop_lag.seconds,
                ),
                *(_family(_filtered(one, is_visible)) for one in await self._extra_metrics()),
            ]
            return await self._env.threads.run(page, topics, chain(node, self._process.collect()))


def _filtered(metric: Metric, is_visible: Callable[[str], bool]) -> Metric:
    if "topic" not in metric.labels:
        return metric
    column = metric.labels.index("topic")
    return replace(metric, samples=[one for one in metric.samples if is_visible(one[0][column])])


class _Families(Collector):
    """Adapts precomputed metric families to the library's collector interface."""

    def __init__(self, families: Iterable[MetricFamily]) -> None:
        self._families = families

    def collect(self) -> Iterable[MetricFamily]:
        return self._families


def page(topics: Sequence[Reading], others: Iterable[MetricFamily]) -> bytes:
    """Render the body of the `/metrics` response. This is slow if there are many topics."""
    shown = [*topics[:TOPICS_MAX]]
    if len(topics) > TOPICS_MAX:
        shown.append(combined(topics[TOPICS_MAX:], OTHER_TOPICS))
    return generate_latest(_Families(chain(_topic_families(shown), others)))


def metrics_page(metrics: Iterable[Metric]) -> bytes:
    """Render the given metrics in the Prometheus text format."""
    return generate_latest(_Families(map(_family, metrics)))


def _topic_families(readings: Sequence[Reading]) -> Iterator[MetricFamily]:
    for name, text, count in _COUNTERS:
        counter = CounterMetricFamily(f"chronosdb_{name}", text, labels=["topic"])
        for reading in readings:
            counter.add_metric([reading.topic], count(reading))
        yield counter
    for name, text, value in _GAUGES:
        gauge = GaugeMetricFamily(f"chronosdb_{name}", text, labels=["topic"])
        for reading in readings:
            gauge.add_metric([reading.topic], value(reading))
        yield gauge
    yield _refused(readings)
    yield _settled(readings)
    yield _repeated(readings)
    yield _lateness(readings)


def _refused(readings: Sequence[Reading]) -> MetricFamily:
    family = CounterMetricFamily(
        "chronosdb_publishes_refused",
        "Batches that were refused, by error code.",
        labels=["topic", "code"],
    )
    for reading in readings:
        refused = reading.counters.refused
        for code in sorted(refused.keys() | _CODES):
            family.add_metric([reading.topic, code], refused[code])
    return family


def _settled(readings: Sequence[Reading]) -> MetricFamily:
    family = CounterMetricFamily(
        "chronosdb_deliveries_settled",
        "Settled deliveries, counted once per group, by reason.",
        labels=["topic", "reason"],
    )
    for reading in readings:
        for reason in SettleReason:
            count = reading.counters.settled[reason]
            family.add_metric([reading.topic, reason.name.lower()], count)
    return family


def _repeated(readings: Sequence[Reading]) -> MetricFamily:
    family = CounterMetricFamily(
        "chronosdb_deliveries_repeated",
        "Started jobs that will run again, by reason.",
        labels=["topic", "reason"],
    )
    for reading in readings:
        for reason in REPEATING:
            family.add_metric([reading.topic, reason.value], reading.counters.repeated[reason])
    return family


def _lateness(readings: Sequence[Reading]) -> MetricFamily:
    family = HistogramMetricFamily(
        "chronosdb_delivery_lateness_seconds",
        "How long after its due time an event was first sent to a group.",
        labels=["topic"],
    )
    for reading in readings:
        late = reading.counters.lateness_ms
        family.add_metric([reading.topic], *_buckets(late, unit=1000))
    return family


def _disk_families(counters: DiskCounters) -> Iterator[MetricFamily]:
    group_bytes = HistogramMetricFamily(
        "chronosdb_wal_group_bytes",
        "Bytes appended to a log with one write; the sum is everything that was appended.",
    )
    group_bytes.add_metric([], *_buckets(counters.group_bytes))
    yield group_bytes
    direct = CounterMetricFamily(
        "chronosdb_wal_direct_writes",
        "Writes that bypassed the commit journal and needed their own fsync, by reason.",
        labels=["reason"],
    )
    for reason in Bypass:
        direct.add_metric([reason.value], counters.direct_writes[reason])
    yield direct
    yield _seconds("wal_fsync", "Duration of log fsync calls.", counters.sync_s)
    yield _seconds("checkpoint", "Duration of partition checkpoints.", counters.checkpoint_s)


def _traffic(traffic: Traffic) -> Iterator[MetricFamily]:
    yield GaugeMetricFamily(
        "chronosdb_connections", "Clients connected.", value=traffic.connections
    )
    yield GaugeMetricFamily(
        "chronosdb_publish_inflight_bytes",
        "Bytes of publishes that were received and not answered yet.",
        value=traffic.inflight_bytes,
    )


def _family(metric: Metric) -> MetricFamily:
    name = f"chronosdb_{metric.name}"
    family: CounterMetricFamily | GaugeMetricFamily
    family = (CounterMetricFamily if metric.counts else GaugeMetricFamily)(
        name, metric.text, labels=metric.labels
    )
    for labels, value in metric.samples:
        family.add_metric(labels, value)
    return family


def _info(name: str, text: str, labels: dict[str, str]) -> MetricFamily:
    return InfoMetricFamily(f"chronosdb_{name}", text, value=labels)


def _seconds(name: str, text: str, histogram: Histogram) -> MetricFamily:
    family = HistogramMetricFamily(f"chronosdb_{name}_seconds", text)
    family.add_metric([], *_buckets(histogram))
    return family


def _buckets(histogram: Histogram, unit: int = 1) -> tuple[list[tuple[str, float]], float]:
    """Return a histogram's cumulative counts by upper bound, and its sum."""
    rows: list[tuple[str, float]] = []
    count = 0
    bounds = [*(str(bound / unit) for bound in histogram.bounds), "+Inf"]
    for bound, more in zip(bounds, histogram.counts, strict=True):
        count += more
        rows.append((bound, count))
    return rows, histogram.total / unit
