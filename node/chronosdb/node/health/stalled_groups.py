"""Reports the groups whose jobs do not get done: no worker takes them, or they keep failing."""

import shlex
from collections.abc import Iterator
from typing import Final

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.controls import in_force
from chronosdb.node.groups.reports import GroupKey
from chronosdb.node.health.report import JOBS_RETRYING
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.monitoring.group_lag import due_times
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.wire.messages import REDRIVE_GROUP, Problem
from chronosdb.wire.problems import NOTICE, ProblemKind

#: How long due events may wait for a worker, as during a deploy or after scaling to zero.
_PATIENCE_MS: Final = 30_000
#: The failures of one job that are worth a notice. With the default backoff, they take 15 s.
_FAILURES: Final = 5
#: A check looks at this many of a group's retries in a partition: those of its oldest jobs.
_RETRIES_SEEN: Final = 1024


async def stalled_groups(env: Environment, broker: Broker, metadata: Metadata) -> list[Problem]:
    """Return the findings for the partitions that this node leads."""
    unserved: dict[GroupKey, None] = {}
    failing: dict[GroupKey, None] = {}
    yielder = Yielder()
    for partition in broker.open_partitions():
        topic = partition.id.topic
        limit_ms = env.clock.now_ms() - _PATIENCE_MS
        firsts = {}
        for name, saved in _groups_with_work(partition, metadata):
            retries = saved.retries.following(0, _RETRIES_SEEN)
            if len(retries) and retries["failures"].max() >= _FAILURES:
                failing[topic, name] = None
            if partition.deliveries.unattended_ms(name) < _PATIENCE_MS:
                continue
            if len(retries) and retries["due_ms"].min() < limit_ms:
                unserved[topic, name] = None
            elif (first := _first_untried(partition, name, saved)) is not None:
                firsts[name] = first
        # Status must not wait for the disk whose stall it reports.
        if firsts and not env.disk_watch.is_stalled():
            for name, due_ms in (await due_times(partition, firsts)).items():
                if due_ms < limit_ms:
                    unserved[topic, name] = None
        await yielder.step()
    return [*(_unserved(*key) for key in unserved), *(_failing(*key) for key in failing)]


def _groups_with_work(partition: Partition, metadata: Metadata) -> Iterator[tuple[str, GroupState]]:
    """Leave out paused groups, Kafka's, which have no leases, and webhooks, which have own checks."""
    view = metadata.view
    for name, saved in partition.groups.items():
        key = partition.id.topic, name
        progress = partition.deliveries.progress(name)
        if not (progress and progress.lag) or name == REDRIVE_GROUP or key in view.webhooks:
            continue
        info = view.groups.get(key)
        if info and info.mode != "kafka" and not in_force(info, view.groups).paused_ms:
            yield name, saved


def _first_untried(partition: Partition, name: str, saved: GroupState) -> int | None:
    """Return a group's first unfinished position that does not wait for a retry."""
    progress = partition.deliveries.progress(name)
    assert progress is not None
    position = progress.oldest
    for retried in saved.retries.following(position, _RETRIES_SEEN)["position"].tolist():
        if retried > position:
            break
        position = saved.cursor.next_unsettled(retried + 1)
    return position if position < progress.end and position not in saved.retries else None


def _unserved(topic: str, group: str) -> Problem:
    names = shlex.join([topic, group])
    return ProblemKind.GROUP_UNSERVED.problem(
        f"due events of topic {topic} wait, and group {group} has no worker; start one, and see"
        " the workers' logs for a renamed task or a suspended handler; if the events may wait until"
        f" you resume the group, run `chronos group pause {names}`; run `chronos group delete"
        f" {names}` only if no worker will return, because one would repeat all stored events",
        topic=topic,
        group=group,
    )


def _failing(topic: str, group: str) -> Problem:
    message = (
        f"a job of topic {topic} has failed {_FAILURES} times or more in group {group}, and is still"
        f" being retried; `chronos group events {shlex.join([topic, group])}` shows it"
    )
    return Problem(JOBS_RETRYING, NOTICE, "", topic, message, group)
