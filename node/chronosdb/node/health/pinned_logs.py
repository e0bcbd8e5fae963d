"""Reports what keeps a log from shrinking to its retention, with a remedy that loses nothing."""

from collections import Counter
from typing import TypeAlias

from chronosdb.node.broker.broker import Broker
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded, try_read
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.messages import REDRIVE_GROUP, Problem
from chronosdb.wire.problems import ProblemKind
from chronosdb.wire.times import format_time
from chronosdb.wire.units import format_bytes

#: The pinned bytes by group. None stands for the dedup window.
_Pins: TypeAlias = dict[str | None, int]


class PinnedLogs:
    """A health check of the partitions that this node leads."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._last: dict[PartitionId, _Pins] = {}

    async def __call__(self) -> list[Problem]:
        totals = Counter[tuple[str, str | None]]()
        remedies: dict[tuple[str, str | None], str] = {}
        found = {}
        yielder = Yielder()
        for partition in self._broker.open_partitions():
            try:
                pins = try_read(_pins, partition)
            except ReadNeeded:  # Status must not wait for the disk that it reports on.
                pins = self._last.get(partition.id, {})
            if pins:
                found[partition.id] = pins
            for group, nbytes in pins.items():
                key = partition.id.topic, group
                totals[key] += nbytes
                if group is not None and not remedies.get(key):
                    remedies[key] = _about_oldest(partition, group)
            await yielder.step()
        self._last = found
        return [_problem(*key, nbytes, remedies.get(key)) for key, nbytes in totals.most_common()]


def _pins(partition: Partition) -> _Pins:
    pins: _Pins = {}
    pins.update(partition.trimmer.pinned_bytes(partition.now_ms).items())
    if nbytes := partition.trimmer.window_bytes(partition.now_ms):
        pins[None] = nbytes
    return pins


def _about_oldest(partition: Partition, group: str) -> str:
    """Describe a group's oldest unfinished event if it is postponed or running; otherwise "".

    Its position names it, because its id needs a grant that a reader of the status may lack.
    """
    if (saved := partition.groups.get(group)) is None:
        return ""
    position = saved.cursor.low
    names = f"{partition.id.topic} {group}"
    event = f"its event at position {position} of partition {partition.id.partition}"
    queue = partition.deliveries.queue(group)
    if queue is not None and queue.leases(position, position + 1):
        return (
            f"{event} is running: `chronos group events {names}` shows it; add consumers if the"
            " group is behind"
        )
    for retry in saved.retries.following(position, 1):
        if retry["position"] == position and retry["due_ms"] > partition.now_ms:
            return (
                f"{event} waits for a retry at {format_time(int(retry['due_ms']))}, and the space is"
                f" freed once it has finished: `chronos group events {names}` shows it"
            )
    return ""


def _problem(topic: str, group: str | None, nbytes: int, remedy: str | None) -> Problem:
    named = ""
    if group is None:
        cause = "the dedup window pins"
        remedy = (
            "raise the retention, or, if no publish is repeated that late, shorten the window with"
            f" `chronos topic update {topic} --set dedup_window_ms=DURATION`"
        )
    elif group == REDRIVE_GROUP:
        source = topic.removesuffix(SUFFIX)
        cause = "unhandled dead letters pin"
        remedy = (
            f"`chronos dlq list {source}` shows them, and `chronos dlq retry {source} --all` gives"
            " each back to the group that failed it"
        )
    else:
        named = group
        cause = f"group {group} pins"
        remedy = remedy or (
            "start, resume or add its consumers; only if nobody needs its unfinished events, discard"
            f" them with `chronos group delete {topic} {group}`"
        )
    message = f"{cause} {format_bytes(nbytes)} of topic {topic} past its retention; {remedy}"
    return ProblemKind.LOG_PINNED.problem(message, topic=topic, group=named)
