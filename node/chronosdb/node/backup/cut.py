"""Chooses a consistent end LSN for each log in a backup (a *cut*), so that no event is lost.

Three operations publish an event and then record elsewhere that they did. A backup must never hold
the second write without the first:

- The scheduler publishes an event, then advances its schedule. So the metadata is read first.
- A failed event is published to the dead-letter topic, then marked done in its source topic. So the
  source's end is chosen first.
- A redrive moves an event the other way, which needs the opposite order. So both ends are chosen
  again until no redrive happened in between.

Likewise, a partition settles an event that it has lent to its parent after the parent has committed
the job's transaction. So the ends of a topic's later partitions are chosen first.

A restored node may repeat such a publish. It uses the same message id, and is deduplicated.

Transactions relay effects between any two partitions, in both directions, so no order suits them.
Their relays pause while the ends are chosen. Commits go on meanwhile. Kafka records that are forwarded
after a split are still sent, because their producer waits for that, but stay in their source's outbox.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import trio

from chronosdb.client.backup_source import BackupSource
from chronosdb.node.backup.gaps import gaps
from chronosdb.raft import ClusterView, SortedMap, TopicInfo
from chronosdb.raft.offline import decode_view
from chronosdb.wire.errors import NotFound, Overloaded
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.messages import LogName, LogRange

_REDRIVE_TIMEOUT_S: Final = 120.0
_REPLACED_RETRY_S: Final = 0.25
_REDRIVE_RETRY_S: Final = 0.05
_REOPEN_RETRY_S: Final = 2.0
#: A relay resumes by itself after this long, in case the backup is interrupted.
_PAUSE_MS: Final = 10_000
_PAUSE_PER_LOG_MS: Final = 20
_PAUSE_MAX_MS: Final = 600_000


@dataclass(frozen=True, slots=True)
class Cut:
    """The consistent snapshot that a backup copies: the metadata and a range of each log."""

    view: ClusterView
    ranges: dict[LogName, LogRange]


async def read_metadata(source: BackupSource) -> ClusterView:
    """Read the current metadata of the cluster."""
    _, image = await source.metadata()
    return decode_view(image, "the node's metadata")


async def take_cut(source: BackupSource) -> Cut | None:
    """Choose the snapshot to back up: the metadata, and a matching range of each log.

    Return None if a concurrent topic change or failover made the snapshot inconsistent. The caller
    should then retry.

    Raises:
        Overloaded: dead letters were redriven continuously until the timeout.
    """
    before = await read_metadata(source)
    ranges = await _cut_all(source, before)
    relaying = [log for log, span in ranges.items() if span.relay_digest]
    if relaying:
        ranges = await _cut_paused(source, before, relaying)
    after = await read_metadata(source)
    view = without_deleted_topics(before, after)
    logs = _logs(view.topics.values())
    created = after.topics.keys() - view.topics.keys()
    if any(name.removesuffix(SUFFIX) in view.topics for name in created):
        return None  # The first dead letters of a topic may be settled in the cut.
    if any(after.topics[name].partitions != one.partitions for name, one in view.topics.items()):
        return None  # After a split, the former partitions hide half of their events.
    if relaying and created:
        return None  # The cut may hold a transaction with effects on a new topic.
    if not all(log in ranges for log in logs):
        return None
    if gaps(view, (log for log in logs if ranges[log].end.lsn)):
        await trio.sleep(_REOPEN_RETRY_S)  # Such a backup would be incomplete (I35).
        return None
    # A group that only a log knew of would be invisible, and still hold back retention.
    groups = {key: group for key, group in after.groups.items() if group.topic in view.topics}
    # The logs may already use a feature level that was raised during the cut.
    view = replace(
        view, groups=SortedMap({**groups, **view.groups}.items()), settings=after.settings
    )
    return Cut(view, {log: ranges[log] for log in logs})


def without_deleted_topics(view: ClusterView, later: ClusterView) -> ClusterView:
    """Return the metadata without the topics that have been deleted since it was read.

    `later` is a newer copy of the metadata. The groups and schedules of deleted topics are left out
    too.
    """
    ids = {topic.id for topic in later.topics.values()}
    topics = {name: topic for name, topic in view.topics.items() if topic.id in ids}
    return replace(
        view,
        topics=topics,
        groups=SortedMap(
            (key, group) for key, group in view.groups.items() if group.topic in topics
        ),
        schedules=SortedMap((s.name, s) for s in view.schedules.after() if s.topic in topics),
    )


async def _cut_all(source: BackupSource, view: ClusterView) -> dict[LogName, LogRange]:
    families = defaultdict[str, list[TopicInfo]](list)
    for name, topic in sorted(view.topics.items()):
        families[_source_topic(name)].append(topic)
    ranges: dict[LogName, LogRange] = {}
    for family in families.values():
        ranges |= await _cut_family(source, family)
    return ranges


async def _cut_paused(
    source: BackupSource, view: ClusterView, relaying: Sequence[LogName]
) -> dict[LogName, LogRange]:
    """Choose all log ranges while relays pause. Return none if any partition relayed meanwhile."""
    logs = _logs(view.topics.values())
    pause_ms = min(_PAUSE_MS + _PAUSE_PER_LOG_MS * len(logs), _PAUSE_MAX_MS)
    before = await _relay_digests(source, relaying, pause_ms)
    ranges = await _cut_all(source, view)
    after = await _relay_digests(source, list(dict.fromkeys([*relaying, *logs])), 0)
    return ranges if before == after else {}


async def _relay_digests(
    source: BackupSource, logs: Sequence[LogName], pause_ms: int
) -> dict[LogName, str]:
    digests = {}
    for log in logs:
        with suppress(NotFound):
            if digest := (await source.describe(log, pause_ms)).relay_digest:
                digests[log] = digest
    return digests


async def _cut_family(source: BackupSource, family: Sequence[TopicInfo]) -> dict[LogName, LogRange]:
    """Choose the log ranges to back up for a family: a topic and its dead-letter topics."""
    deadline_s = trio.current_time() + _REDRIVE_TIMEOUT_S
    while trio.current_time() < deadline_s:
        earlier = await _describe(source, family[1:])
        ranges = await _describe(source, family)
        both = earlier.keys() & ranges.keys()
        if all(earlier[log].redrive_digest == ranges[log].redrive_digest for log in both):
            return ranges
        await trio.sleep(_REDRIVE_RETRY_S)
    raise Overloaded(
        f"cannot back up topic {family[0].name!r}: its dead letters have been redriven or purged"
        f" without a pause for {_REDRIVE_TIMEOUT_S:g} s; retry when that has finished"
    )


async def _describe(source: BackupSource, topics: Sequence[TopicInfo]) -> dict[LogName, LogRange]:
    ranges = {}
    for topic in topics:
        with suppress(NotFound):  # `take_cut` checks that the topic really was deleted.
            for log in reversed(_logs([topic])):
                ranges[log] = await _describe_current(source, topic, log)
    return ranges


async def _describe_current(source: BackupSource, topic: TopicInfo, log: LogName) -> LogRange:
    """Ask a partition's leader for its range, but not one that was replaced before the backup began.

    Such a leader answers until its lease ends, and lacks what its successor has acknowledged.
    """
    is_replicated = len(topic.replicas[log.partition]) > 1
    while True:
        span = await source.describe(log)
        if not is_replicated or span.end.epoch >= topic.epochs[log.partition]:
            return span
        await trio.sleep(_REPLACED_RETRY_S)


def _logs(topics: Collection[TopicInfo]) -> list[LogName]:
    return [LogName(t.name, t.id, index) for t in topics for index in range(t.partitions)]


def _source_topic(name: str) -> str:
    while name.endswith(SUFFIX):
        name = name.removesuffix(SUFFIX)
    return name
