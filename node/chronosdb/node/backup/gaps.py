"""Finds the partitions that a backup lacks although they had events (guarantee I35). No I/O.

A backup leaves out the logs of partitions that were never used. Each partition of a split topic
begins with a copy of a log, so none of those is unused. An old backup can still lack one, if it
was made just as a split ended.
"""

from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple

from chronosdb.node.backup.manifest import Manifest
from chronosdb.raft import ClusterView
from chronosdb.wire.messages import LogName, LogPoint


class Gap(NamedTuple):
    """A partition whose log is missing."""

    log: LogName
    #: Where the log ended when the topic was last split.
    end: LogPoint


def gaps(view: ClusterView, held: Iterable[LogName]) -> list[Gap]:
    """List the partitions that had events at a split, and whose logs are not among those `held`."""
    present = set(held)
    found = []
    for _, topic in sorted(view.topics.items()):
        for split in topic.past_splits[-1:]:
            for index in range(topic.partitions):
                log = LogName(topic.name, topic.id, index)
                lsn, offset, position = (column[index % split.partitions] for column in split)
                if offset and log not in present:
                    found.append(Gap(log, LogPoint(lsn, offset, position, 0, 0)))
    return found


def gaps_of(manifest: Manifest, view: ClusterView) -> list[Gap]:
    """List the partitions that a backup lacks. `view` is its metadata."""
    return gaps(view, (one.log for one in manifest.logs))


def describe_gaps(found: Iterable[Gap]) -> str:
    """Name the missing partitions of each topic."""
    parts = []
    for topic, same in groupby(found, key=lambda gap: gap.log.topic):
        numbers = [str(gap.log.partition) for gap in same]
        noun = "partition" if len(numbers) == 1 else "partitions"
        parts.append(f"{noun} {', '.join(numbers)} of topic {topic}")
    return " and ".join(parts)
