"""Validation and defaults for topic names and settings (no I/O)."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from chronosdb.node.broker.opener import PartitionDefaults
from chronosdb.node.partition.partition import policy_for
from chronosdb.node.replication.quorum import DEFAULT_REPLICATION, default_min_insync
from chronosdb.raft import ClusterView, CreateTopic, FeatureLevel, GroupInfo, SortedMap, TopicInfo
from chronosdb.raft.machine.settings import (
    FOLLOWS_SETTING,
    GROUP_SETTINGS,
    TOPIC_SETTINGS,
    settings_problem,
)
from chronosdb.raft.machine.sites import count_machines, describe_size, live_sites
from chronosdb.wire import topic_settings
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.limits import MAX_NAME_CHARS
from chronosdb.wire.units import format_duration

#: A group has a cursor in each partition of its topic. An idle one takes up to 8 KB on the leader,
#: and 1 KB on a follower. Its first delivery adds 2 KB for the roster.
_CURSOR_BYTES: Final = 8 * 1024


def check_topic(command: CreateTopic, defaults: PartitionDefaults) -> None:
    """Raise InvalidArgument for a bad topic name or setting, whether standalone or clustered."""
    _check_name(command.name)
    if FOLLOWS_SETTING in command.settings:  # The metadata would take it, but users may not set it.
        check_bounds(command.settings)
    check_settings(command.name, command.settings, defaults)


def check_settings(name: str, settings: Mapping[str, int], defaults: PartitionDefaults) -> None:
    """Raise InvalidArgument if a topic's settings contradict each other or the node's defaults."""
    _check_retention(settings, defaults)
    policy_for(defaults.retry, name, settings)


class CursorBudget:
    """Counts the groups' cursors, from the changes between versions of the metadata."""

    def __init__(self, budget_bytes: int) -> None:
        self._per_node = budget_bytes // _CURSOR_BYTES
        self._groups: SortedMap[tuple[str, str], GroupInfo] = SortedMap()
        self._topics: Mapping[str, TopicInfo] = {}
        self._cursors = 0

    def check(self, view: ClusterView, topic: str) -> None:
        """Raise InvalidArgument if one more group of `topic` would exceed the nodes' budgets."""
        for name, before in self._topics.items() if view.topics is not self._topics else ():
            if view.topics.get(name, before).past_splits != before.past_splits:
                self._groups = SortedMap()  # A split has changed the count of its groups' cursors.
                self._cursors = 0
        for old, new in view.groups.changes_since(self._groups):
            self._cursors -= self._topics[old.topic].partitions if old else 0
            self._cursors += view.topics[new.topic].partitions if new else 0
        self._groups = view.groups
        self._topics = view.topics
        most = self._per_node * max(1, sum(not node.has_left for node in view.nodes.values()))
        if topic in view.topics and self._cursors + view.topics[topic].partitions > most:
            raise InvalidArgument(
                f"the consumer groups have {self._cursors} cursors, one per partition of their topic,"
                f" and the limit is {most}; delete unused groups, or raise the nodes' cursor_budget"
            )


def check_bounds(settings: Mapping[str, int]) -> None:
    """Raise InvalidArgument for a setting that the metadata would reject."""
    for name, value in settings.items():
        if problem := settings_problem({name: value}, TOPIC_SETTINGS):
            raise InvalidArgument(problem, details={"setting": name})


def default_settings(defaults: PartitionDefaults, replication: int) -> dict[str, int]:
    """Return the value of each setting in a topic that sets only its replication factor."""
    return {
        **dict.fromkeys(topic_settings.ALL, 0),
        **{name: getattr(defaults.retry, name) for name in GROUP_SETTINGS},
        "replication": replication,
        "min_insync": default_min_insync(replication),
        "acks": defaults.commit.acks,
        "dedup_window_ms": defaults.commit.dedup_window_ms,
        "max_delay_ms": defaults.commit.max_delay_ms,
        "max_pending": defaults.commit.max_pending,
        "retention_ms": defaults.retention.ms,
        "retention_bytes": defaults.retention.nbytes,
        "tombstone_ms": defaults.retention.tombstone_ms,
    }


def check_standalone(settings: Mapping[str, int]) -> None:
    """Raise InvalidArgument if the settings need more than a standalone node's one replica."""
    for setting in ("replication", "min_insync"):
        if settings.get(setting, 1) > 1:
            raise InvalidArgument(
                f"{setting}: a single node keeps only one replica;"
                f" set {setting} to 1 or run a cluster",
                details={"setting": setting},
            )


def with_replication(
    command: CreateTopic, cluster: ClusterView, replication: int, *, follows: bool = True
) -> CreateTopic:
    """Return the create-topic command with its replication factor filled in, as clusters require.

    `replication` is the node's default; 0 means one replica per machine, up to 3. With
    `follows`, a topic that gets the default is marked, so that the controller raises it later.

    Raises:
        InvalidArgument: too few nodes are alive, or `min_insync` exceeds the replication factor.
    """
    known = cluster.topics.get(command.name)
    alive = live_sites(cluster.nodes)
    settings = dict(command.settings)
    wanted = settings.get("replication")
    if wanted is None:
        if follows and cluster.feature_level >= FeatureLevel.V10:
            settings[FOLLOWS_SETTING] = 1
        # Keep an existing topic's factor, even if the cluster has grown since.
        current = None if known is None else known.settings.get("replication")
        wanted = current or replication or _default_replication(cluster)
    elif known is None and wanted > count_machines(alive):
        raise InvalidArgument(
            f"replication is {wanted}, but {describe_size(alive)} are alive: use fewer replicas, or start"
            " more nodes (`chronos cluster status` shows them)",
            details={"setting": "replication"},
        )
    fewest = command.settings.get("min_insync") or default_min_insync(wanted)
    check_min_insync(fewest, wanted)
    return replace(command, settings={**settings, "replication": wanted}, fewest=fewest)


def check_min_insync(fewest: int, replicas: int) -> None:
    """Raise InvalidArgument if a topic needs more in-sync replicas than it has."""
    if fewest > replicas:
        raise InvalidArgument(
            f"min_insync is {fewest}, more than the number of replicas ({replicas}):"
            " no publish could succeed; lower min_insync"
        )


def exists_as_requested(command: CreateTopic, cluster: ClusterView) -> bool:
    """Return whether a create request can be skipped because a matching topic exists.

    A request without a replication factor matches any replication factor.

    A topic that was created in a cluster and never updated is not compared here, and the result is
    False. Such a request goes through Raft, where the state machine detects the match.
    """
    known = cluster.topics.get(command.name)
    if known is None or ("replication" in known.settings and not known.former_settings):
        return False
    present = {key: value for key, value in known.settings.items() if key == "replication"}
    return known.matches(command.partitions, {**present, **command.settings})


def _default_replication(cluster: ClusterView) -> int:
    machines = {node.machine_name for node in cluster.nodes.values() if not node.has_left}
    # A founder that has not started yet is known only as a voter. It gets its replicas when it does.
    machines.update(voter for voter in cluster.voters if voter not in cluster.nodes)
    return max(1, min(DEFAULT_REPLICATION, len(machines)))


def _check_retention(settings: Mapping[str, int], defaults: PartitionDefaults) -> None:
    """Raise InvalidArgument if the retention time is shorter than the deduplication window.

    A duplicate can be detected only while the original event is still stored.
    """
    retention_ms = settings.get("retention_ms", defaults.retention.ms)
    window_ms = settings.get("dedup_window_ms", defaults.commit.dedup_window_ms)
    if 0 < retention_ms < window_ms:
        raise InvalidArgument(
            f"retention_ms is {format_duration(retention_ms)}, shorter than dedup_window_ms,"
            f" {format_duration(window_ms)}: deduplication needs the original event for the"
            " whole window. Shorten dedup_window_ms too"
        )


def _check_name(name: str) -> None:
    """Reject a name that is too long to take the dead-letter suffix."""
    longest = MAX_NAME_CHARS - len(SUFFIX)
    if len(name) > longest and not name.endswith(SUFFIX):
        raise InvalidArgument(
            f"a topic name of {len(name)} characters leaves no room for the dead-letter suffix"
            f" {SUFFIX!r}; at most {longest} are allowed"
        )
