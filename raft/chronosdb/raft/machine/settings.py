"""The settings a topic or a group may carry, with their bounds.

A setting that is left out takes the node's default, so a default can change without touching
topics. Every Raft replica validates commands against these bounds, so all releases in a cluster
must agree on them. Topic settings are declared in `chronosdb.wire.topic_settings`.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple, TypeAlias

from chronosdb.raft.limits import INTEGER_MAX, REPLICAS_MAX
from chronosdb.raft.machine.names import quoted
from chronosdb.wire import topic_settings

Settings: TypeAlias = Mapping[str, int]


class Bounds(NamedTuple):
    """An inclusive range of allowed values."""

    low: int
    high: int = INTEGER_MAX


def _bounds(declared: Mapping[str, topic_settings.Setting]) -> dict[str, Bounds]:
    return {name: Bounds(one.low, one.high or INTEGER_MAX) for name, one in declared.items()}


#: Delivery retry settings. A group's value overrides its topic's.
GROUP_SETTINGS: Mapping[str, Bounds] = MappingProxyType(_bounds(topic_settings.RETRY))

#: The limits per key, which only a fair group can have.
KEY_CONTROLS = frozenset({"key_concurrency", "key_rate"})
#: What can be set on one group. Rates are in billionths of a delivery per second.
GROUP_CONTROLS: Mapping[str, Bounds] = MappingProxyType(
    {
        **GROUP_SETTINGS,
        "reconnect_grace_ms": Bounds(0),
        "history": Bounds(0, 1),
        **dict.fromkeys(("concurrency", "rate", "handler_rate", *sorted(KEY_CONTROLS)), Bounds(1)),
    }
)

#: Kafka's topic configs that have no effect here. A topic stores them in order to report them back.
INERT_PREFIX = "kafka."
_INERT_CONFIGS = (
    "compression.type",
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "index.interval.bytes",
    "local.retention.bytes",
    "local.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.downconversion.enable",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.difference.max.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "preallocate",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
    "segment.ms",
)

INERT_SETTINGS = {INERT_PREFIX + name: Bounds(-2) for name in _INERT_CONFIGS}
#: The settings that concern only Kafka clients.
KAFKA_SETTINGS: Mapping[str, Bounds] = MappingProxyType(
    _bounds(topic_settings.KAFKA) | INERT_SETTINGS
)
TOPIC_SETTINGS: Mapping[str, Bounds] = MappingProxyType(
    _bounds(topic_settings.ALL) | INERT_SETTINGS
)
#: Marks a topic whose `replication` is the nodes' default, and so rises as the cluster grows.
#: Users neither see nor set it.
FOLLOWS_SETTING = "follows_cluster"
STORED_TOPIC_SETTINGS: Mapping[str, Bounds] = MappingProxyType(
    {**TOPIC_SETTINGS, FOLLOWS_SETTING: Bounds(1, 1)}
)

#: The keys of `ClusterView.instance` and `ClusterView.is_forked`.
INSTANCE_SETTING = "instance"
FORKED_SETTING = "forked"
#: The key of `ClusterView.forked_ms`.
FORKED_MS_SETTING = "forked_ms"
#: The key of `ClusterView.is_restore_paused`. Only a restore sets it.
RESTORE_PAUSED_SETTING = "restore_paused"
#: Present once a node has required logins.
LOGINS_SETTING = "requires_logins"

#: Cluster-wide settings. Each reader supplies its own default.
CLUSTER_SETTINGS: Mapping[str, Bounds] = MappingProxyType(
    {
        # The default replication factor for topics.
        "replication": Bounds(1, REPLICAS_MAX),
        # A node is fenced after this long without a heartbeat. Its lease must expire earlier.
        "fence_timeout_ms": Bounds(1_000, 3_600_000),
        "lease_ms": Bounds(500, 3_600_000),
        # The feature level that all nodes support.
        "feature_level": Bounds(0),
        INSTANCE_SETTING: Bounds(1),
        FORKED_SETTING: Bounds(0, 1),
        FORKED_MS_SETTING: Bounds(0),
        RESTORE_PAUSED_SETTING: Bounds(1, 1),
        LOGINS_SETTING: Bounds(1, 1),
    }
)


def settings_problem(settings: Settings, known: Mapping[str, Bounds]) -> str | None:
    """Describe the first unknown or out-of-range setting, or return None."""
    for key, value in sorted(settings.items()):
        bounds = known.get(key)
        if bounds is None:
            valid = sorted(name for name in known if not name.startswith(INERT_PREFIX))
            return f"unknown setting {quoted(key)}; valid settings: {', '.join(valid)}"
        if not bounds.low <= value <= bounds.high:
            return f"setting {key}={value} must be between {bounds.low} and {bounds.high}"
    return None


def frozen(settings: Settings) -> Settings:
    """Return a read-only copy in key order, so that equal settings encode identically."""
    return MappingProxyType(dict(sorted(settings.items())))


def follows_cluster(settings: Settings) -> bool:
    """Tell whether a topic has no `replication` of its own. A standalone node stores no default."""
    return FOLLOWS_SETTING in settings or "replication" not in settings


def shown(settings: Settings) -> dict[str, int]:
    """Return the part of a topic's settings that users see."""
    return {key: value for key, value in settings.items() if key != FOLLOWS_SETTING}
