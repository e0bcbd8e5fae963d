"""Suggests a split if one partition keeps its node busy, while another node has time to spare."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from chronosdb.node.health.late_node import SATURATED
from chronosdb.node.partition.partition import Partition
from chronosdb.wire.limits import MAX_PARTITIONS_PER_TOPIC
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE

KIND: Final = "split_suggested"
#: A node has time to spare up to this busy share.
_IDLE: Final = 0.35
#: The least part of its node's events that a hot partition has, and the time over which they count.
_HOT: Final = 0.8
_SAMPLE_S: Final = 0.25
#: Fewer steps per second than this keep no node busy, so the cause is its host or other work. A step
#: is the storing, the firing or the settling of an event.
_STEPS_MIN: Final = 150


async def hot_partition_notices(
    led: Callable[[], Iterable[Partition]], busy: Callable[[], float | None]
) -> list[Problem]:
    """Return a notice if this node is busy, mostly with one partition. An idle node counts nothing."""
    if (share := busy() or 0.0) < SATURATED:
        await trio.lowlevel.checkpoint()
        return []
    began_s = trio.current_time()
    before = {partition: _steps(partition) for partition in led()}
    await trio.sleep(_SAMPLE_S)
    work = {partition: _increase(counts, _steps(partition)) for partition, counts in before.items()}
    hottest = max(work, key=work.__getitem__, default=None)
    if hottest is None or work[hottest] <= _HOT * sum(work.values()):
        return []
    if work[hottest] < _STEPS_MIN * (trio.current_time() - began_s):
        return []
    topic = hottest.id.topic
    if (target := 2 * hottest.ancestry.partitions) > MAX_PARTITIONS_PER_TOPIC:
        return []
    message = (
        f"partition {hottest.id.partition} of topic {topic} keeps the node {share:.0%} busy, while"
        f" others are idle; unless one key has most of its events, run `chronos topic split {topic}"
        f" --partitions {target}`, and then `chronos cluster rebalance`"
    )
    return [Problem(KIND, NOTICE, "", topic, message)]


def if_useful(notices: Sequence[Problem], busy: Iterable[float | None]) -> list[Problem]:
    """Drop the suggestions from a cluster's notices, unless one of its nodes could take on work."""
    has_idle = any(share is not None and share <= _IDLE for share in busy)
    return [notice for notice in notices if has_idle or notice.kind != KIND]


def _steps(partition: Partition) -> dict[tuple[str, int], int]:
    """Count the events that a partition has stored and fired, and that each group has settled."""
    end = partition.end_position
    counts = {("", 0): partition.end_offset + end}
    for name, group in partition.groups.items():
        counts[name, group.since_ms] = end - group.cursor.lag(end)
    return counts


def _increase(before: dict[tuple[str, int], int], after: dict[tuple[str, int], int]) -> int:
    """Return the steps between two counts. Creating or resetting a group is no work on events."""
    return sum(after[key] - before[key] for key in before.keys() & after.keys())
