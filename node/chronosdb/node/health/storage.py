"""Finds a node's storage problems: stalls and a full disk."""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

import trio
from msgspec.structs import replace

from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.broker.partition_manager import PartitionManager
from chronosdb.node.controller.disk_space import full_threshold
from chronosdb.node.health.report import abbreviated
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.partition.partition import retention_for
from chronosdb.node.partition.trimming.prefix import Shortage
from chronosdb.node.runtime.disk.disk_watch import DiskWatch
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE, ProblemKind
from chronosdb.wire.units import format_bytes

#: A disk is filling once the logs take this share of the space that they can have.
_FILLING_SHARE: Final = 0.8
#: A partition is stalled once one write group has taken this long.
_STALLED_S: Final = 10.0
#: How far a `_Forecast` looks back and ahead, and the least time between its samples.
_FORECAST_S: Final = 900.0
_SAMPLE_S: Final = 10.0


class _Forecast:
    """Follows the least free space so far, which stops falling once retention keeps up."""

    def __init__(self) -> None:
        self._least = 2**63
        self._samples: deque[tuple[float, int]] = deque()

    def runs_out(self, left: int) -> bool:
        """Note the bytes that are left, and tell whether as many were lost in the last period."""
        now_s = trio.current_time()
        samples = self._samples
        self._least = min(self._least, left)
        while samples and samples[0][0] < now_s - _FORECAST_S:
            samples.popleft()
        if not samples or samples[-1][0] <= now_s - _SAMPLE_S:
            samples.append((now_s, self._least))
        return samples[0][1] - self._least >= left


@dataclass(frozen=True, slots=True)
class StorageCheck:
    """A health check for a stalled or full disk."""

    env: Environment
    #: Any directory on the data volume.
    directory: str
    opener: PartitionOpener
    metadata: Metadata
    partition_manager: PartitionManager
    #: The topic and size of each log on this node, followers included.
    log_sizes: Callable[[], Iterable[tuple[str, int]]]
    _forecast: _Forecast = field(default_factory=_Forecast, init=False)

    async def __call__(self) -> list[Problem]:
        """Return this node's current disk problems."""
        stalls = self._stall() or await self._stalled_partitions()
        waiting = sorted({one.topic for one in self.opener.short_of_space})
        notices = map(_copies_waiting, waiting)
        return [*stalls, *await self._disk_problems(), *self._blocked_retention(), *notices]

    def _stall(self) -> list[Problem]:
        watch = self.env.disk_watch
        if not watch.is_stalled():
            return []
        message = (
            f"a call to the disk has not returned for {watch.waiting_s():.0f} s; check the volume"
            " and the kernel's log"
        )
        return [ProblemKind.DISK_STALLED.problem(message)]

    async def _stalled_partitions(self) -> list[Problem]:
        """Report each topic's partition that has been busy with one write for longest, if too long."""
        worst: dict[str, tuple[float, int, str]] = {}
        yielder = Yielder()
        for partition in self.partition_manager.open_partitions():
            phase, seconds = partition.commit_activity()
            if seconds >= _STALLED_S:
                one = seconds, partition.id.partition, phase.value
                worst[partition.id.topic] = max(one, worst.get(partition.id.topic, one))
            await yielder.step()
        return [
            ProblemKind.PARTITION_STALLED.problem(
                f"partition {index} of topic {topic} has committed nothing for {seconds:.0f} s: it is"
                f" {doing}; check the node's disk, its CPU limit and its replicas",
                topic=topic,
            )
            for topic, (seconds, index, doing) in worst.items()
        ]

    def disk_bytes(self) -> tuple[int, int]:
        """Return the free space on the data volume, and the size of this node's logs."""
        return self.env.disk.free_bytes(self.directory), sum(size for _, size in self.log_sizes())

    async def _disk_problems(self) -> list[Problem]:
        free = self.env.disk.free_bytes(self.directory)
        reserve = self.opener.defaults.log.disk_reserve_bytes
        sizes = Counter[str]()
        yielder = Yielder()
        for topic, nbytes in self.log_sizes():
            sizes[topic] += nbytes
            await yielder.step()
        if free <= max(
            full_threshold(reserve), reserve + self.opener.defaults.log.allocate_min_bytes
        ):
            message = (
                f"the disk is full: {format_bytes(free)} free, and disk_reserve is"
                f" {format_bytes(reserve)}; enlarge the volume, or set a retention, which deletes"
                " only what every group has finished (if `df` shows room, check `df -i` and quotas)"
            )
            return [ProblemKind.DISK_FULL.problem(message + _largest(sizes))]
        used = sizes.total()
        left = free - reserve
        runs_out = self._forecast.runs_out(left)
        if left > reserve and used < _FILLING_SHARE * (used + left):
            return []
        unlimited = [topic for topic, _ in sizes.most_common() if self._is_unlimited(topic)]
        remedy = "every topic has a retention; lower one"
        if unlimited:
            remedy = f"retention is unlimited for {abbreviated(unlimited)}; set one"
        problem = ProblemKind.DISK_FILLING.problem(
            f"the disk is filling: logs take {format_bytes(used)}, {format_bytes(left)} are left, and"
            f" {remedy}, or enlarge the volume{_largest(sizes)}"
        )
        # With retentions, the logs may have reached their steady size, which fails no health check.
        is_urgent = unlimited or (used and left <= reserve and runs_out)
        return [problem if is_urgent else replace(problem, severity=NOTICE)]

    def _blocked_retention(self) -> list[Problem]:
        """Report each topic's partition whose retention lacks the least space, if any does."""
        least: dict[str, tuple[int, int, Shortage]] = {}
        for partition in self.partition_manager.open_partitions():
            trimmer = partition.trimmer
            if trimmer.shortage and (missing := trimmer.missing_bytes()):
                one = missing, partition.id.partition, trimmer.shortage
                least[partition.id.topic] = min(one, least.get(partition.id.topic, one))
        return [_retention_blocked(topic, *one) for topic, one in least.items()]

    def _is_unlimited(self, topic: str) -> bool:
        info = self.metadata.view.topics.get(topic)
        return info is not None and not retention_for(
            self.opener.defaults.retention, topic, info.settings
        )


def waiting_metric(watch: DiskWatch) -> Metric:
    """Build the gauge that shows a hung write, which no histogram of finished writes can."""
    about = (
        "The age of the oldest write, fsync or lookup that has not returned; 0 if there is none."
    )
    return Metric("disk_write_waiting_seconds", about, [], [((), watch.waiting_s())])


def _largest(sizes: Counter[str]) -> str:
    named = [f"{topic} ({format_bytes(nbytes)})" for topic, nbytes in sizes.most_common(3)]
    return f"; the largest topics here: {', '.join(named)}" if named else ""


def _retention_blocked(topic: str, missing: int, index: int, shortage: Shortage) -> Problem:
    message = (
        f"retention lacks {missing:,} bytes of disk space: to delete"
        f" {format_bytes(shortage.segment_bytes)} of partition {index} of topic {topic}, it must first"
        f" copy {format_bytes(shortage.copy_bytes)} of events that are still needed; enlarge the"
        " volume, delete a topic, or lower another topic's retention"
    )
    return Problem("retention_blocked", NOTICE, "", topic, message)


def _copies_waiting(topic: str) -> Problem:
    message = (
        f"the copies that the split of topic {topic} has made cannot be removed, because the disk"
        " is too full to rewrite a segment; free some space, or enlarge the volume"
    )
    return Problem("copies_waiting", NOTICE, "", topic, message)
