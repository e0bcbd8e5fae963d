"""Choosing where a backup ends in each log, so that no event falls between two partitions.

Partitions commit independently, and three things write to one place and then record that in
another:

- The scheduler publishes an occurrence, then advances the schedule. So the metadata is read first.
- A dead letter is published to the dead-letter topic, then settled in its source. So the source is cut
  before its dead-letter topic.
- A redrive publishes to the source, then settles the letter, which needs the opposite order. So the
  cut of both is repeated until no letter was redriven while it was taken.

Each step that a restored node then repeats uses the same message id, and is deduplicated.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import trio

from chronosdb.client.backup_source import BackupSource
from chronosdb.raft import ClusterView, TopicInfo
from chronosdb.raft.offline import decode_view
from chronosdb.wire.errors import NotFound, Overloaded
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.messages import LogName, LogRange

_REDRIVE_TIMEOUT_S: Final = 120.0
_REDRIVE_RETRY_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class Cut:
    """The metadata, and the range of every log of its topics."""

    view: ClusterView
    ranges: dict[LogName, LogRange]


async def read_metadata(source: BackupSource) -> ClusterView:
    """Read the current metadata of the cluster."""
    _, image = await source.metadata()
    return decode_view(image, "the node's metadata")


async def take_cut(source: BackupSource) -> Cut | None:
    """Take a consistent cut; return None if a topic change interfered and it must be repeated.

    Raises:
        Overloaded: a redrive did not pause in time.
    """
    before = await read_metadata(source)
    families = defaultdict[str, list[TopicInfo]](list)
    for name, topic in sorted(before.topics.items()):
        families[_source_topic(name)].append(topic)
    ranges: dict[LogName, LogRange] = {}
    for family in families.values():
        ranges |= await _cut_family(source, family)
    after = await read_metadata(source)
    view = without_deleted_topics(before, after)
    logs = _logs(view.topics.values())
    created = after.topics.keys() - view.topics.keys()
    if any(name.removesuffix(SUFFIX) in view.topics for name in created):
        return None  # The first dead letters of a topic may be settled in the cut.
    if not all(log in ranges for log in logs):
        return None
    # A group that only a log knew of would be invisible, and still hold back retention.
    groups = {key: group for key, group in after.groups.items() if group.topic in view.topics}
    # The logs may already use a feature level that was raised during the cut.
    view = replace(view, groups={**groups, **view.groups}, settings=after.settings)
    return Cut(view, {log: ranges[log] for log in logs})


def without_deleted_topics(view: ClusterView, later: ClusterView) -> ClusterView:
    """Remove the topics that `later` no longer has, with their groups and schedules."""
    ids = {topic.id for topic in later.topics.values()}
    topics = {name: topic for name, topic in view.topics.items() if topic.id in ids}
    return replace(
        view,
        topics=topics,
        groups={key: group for key, group in view.groups.items() if group.topic in topics},
        schedules={name: one for name, one in view.schedules.items() if one.topic in topics},
    )


async def _cut_family(source: BackupSource, family: Sequence[TopicInfo]) -> dict[LogName, LogRange]:
    """Cut a topic and then its dead-letter topics."""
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
        f" without a pause for {_REDRIVE_TIMEOUT_S:g} s"
    )


async def _describe(source: BackupSource, topics: Sequence[TopicInfo]) -> dict[LogName, LogRange]:
    ranges = {}
    for topic in topics:
        with suppress(NotFound):  # `take_cut` checks that the topic really was deleted.
            for log in _logs([topic]):
                ranges[log] = await source.describe(log)
    return ranges


def _logs(topics: Collection[TopicInfo]) -> list[LogName]:
    return [LogName(t.name, t.id, index) for t in topics for index in range(t.partitions)]


def _source_topic(name: str) -> str:
    while name.endswith(SUFFIX):
        name = name.removesuffix(SUFFIX)
    return name
