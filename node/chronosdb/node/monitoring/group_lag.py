"""The lag of each consumer group, for Prometheus."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from heapq import nlargest
from typing import Final, TypeAlias

from chronosdb.node.broker.broker import Broker
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.monitoring.readings import Reading
from chronosdb.node.partition.partition import Partition
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.wal import WalError

#: The number of groups that get their own series: those with the greatest lag.
GROUPS_MAX: Final = 1000

#: A topic and a group.
_Key: TypeAlias = tuple[str, str]


async def group_metrics(
    env: Environment,
    broker: Broker,
    topics: Sequence[Reading],
    is_visible: Callable[[str, str], bool],
) -> list[Metric]:
    """Report the groups of `topics` that `is_visible` accepts, in the partitions led here."""
    lags = {}
    yielder = Yielder()
    for reading in topics:
        for group, lag in reading.lag.items():
            if is_visible(reading.topic, group):
                lags[reading.topic, group] = lag
            await yielder.step()
    shown = sorted(nlargest(GROUPS_MAX, lags, key=lags.__getitem__))
    ages: dict[_Key, float] = {key: 0 for key in shown if not lags[key]}
    behind: dict[str, list[str]] = {}
    for topic, group in filter(lags.__getitem__, shown):
        behind.setdefault(topic, []).append(group)
    for partition in broker.open_partitions():
        # A scrape must not wait for the disk whose stall it reports.
        if (groups := behind.get(partition.id.topic)) and not env.disk_watch.is_stalled():
            for group, due_ms in (await _oldest_due_ms(partition, groups)).items():
                key = (partition.id.topic, group)
                age_s = (env.clock.now_ms() - due_ms) / 1000
                ages[key] = max(ages.get(key, 0), age_s)
            await yielder.step()
    return [
        Metric(
            "consumer_group_lag_events",
            "Fired but unsettled events of a consumer group.",
            ["topic", "group"],
            [(key, lags[key]) for key in shown],
        ),
        Metric(
            "consumer_group_lag_seconds",
            "Time since a consumer group's oldest unsettled event was due.",
            ["topic", "group"],
            sorted(ages.items()),
        ),
        Metric(
            "consumer_groups_unlisted",
            "Consumer groups that the limit on labels leaves out.",
            [],
            [((), len(lags) - len(shown))],
        ),
    ]


async def _oldest_due_ms(partition: Partition, groups: Sequence[str]) -> dict[str, float]:
    """Return when each group's first unsettled event was due; infinity if it has none."""
    lows = {
        group: progress.oldest
        for group in groups
        if (progress := partition.deliveries.progress(group)) and progress.lag
    }
    finished = {group: float("inf") for group in groups if group not in lows}
    return finished | await due_times(partition, lows)


async def due_times(partition: Partition, positions: Mapping[str, int]) -> dict[str, float]:
    """Return when the event at each group's position was due, unless it has been deleted."""
    found: dict[str, float] = {}
    reader = partition.events.reader()

    def read() -> None:
        for group, position in positions.items():
            with suppress(WalError, OSError):  # The record or its topic was deleted meanwhile.
                found[group] = int(reader.fired([(position, position + 1)]).due_ms[0])

    if positions:
        await partition.events.in_thread(read)
    return found
