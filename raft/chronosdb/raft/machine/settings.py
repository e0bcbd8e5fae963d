"""The settings a topic or a group may carry, with their bounds.

A setting that is left out takes the node's default, so a default can change without touching
topics. Every Raft replica validates commands against these bounds, so all releases in a cluster
must agree on them. Adding a setting therefore needs a new version of the command format.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple, TypeAlias

from chronosdb.raft.limits import INTEGER_MAX, REPLICAS_MAX
from chronosdb.raft.machine.names import quoted

Settings: TypeAlias = Mapping[str, int]


class Bounds(NamedTuple):
    """An inclusive range of allowed values."""

    low: int
    high: int = INTEGER_MAX


#: Delivery retry settings. A group's value overrides its topic's.
GROUP_SETTINGS: Mapping[str, Bounds] = MappingProxyType(
    {
        "ack_timeout_ms": Bounds(1),
        "max_attempts": Bounds(1),
        "backoff_ms": Bounds(0),
        "backoff_max_ms": Bounds(0),
    }
)

#: The limits per key, which only a fair group can have.
KEY_CONTROLS = frozenset({"key_concurrency", "key_rate"})
#: What can be set on one group. Rates are in billionths of a delivery per second.
GROUP_CONTROLS: Mapping[str, Bounds] = MappingProxyType(
    {
        **GROUP_SETTINGS,
        "reconnect_grace_ms": Bounds(0),  # Needs feature level 5.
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

#: The settings that concern only Kafka clients.
KAFKA_SETTINGS: Mapping[str, Bounds] = MappingProxyType(
    {
        # A record's timestamp: 0 the producer's, 1 the time of firing.
        "timestamp_type": Bounds(0, 1),
        # 1 lets retention delete events that a Kafka group has not committed.
        "retention_ignores_offsets": Bounds(0, 1),
        **{INERT_PREFIX + name: Bounds(-2) for name in _INERT_CONFIGS},
    }
)

TOPIC_SETTINGS: Mapping[str, Bounds] = MappingProxyType(
    {
        **GROUP_SETTINGS,
        "replication": Bounds(1, REPLICAS_MAX),
        # The minimum ISR size. Defaults to 1 with up to two replicas, otherwise to a majority.
        "min_insync": Bounds(1, REPLICAS_MAX),
        # When a publish is acknowledged: 0 by the leader, 1 by a quorum, 2 by all in sync.
        "acks": Bounds(0, 2),
        "dedup_window_ms": Bounds(0),
        "max_delay_ms": Bounds(0),
        "max_pending": Bounds(0),
        "retention_ms": Bounds(0),
        "retention_bytes": Bounds(0),
        # What removes fired events: 0 retention, 1 compaction, 2 both.
        "cleanup": Bounds(0, 2),
        "tombstone_ms": Bounds(0),
        # 1 refuses the topic's deletion.
        "protected": Bounds(0, 1),
        **KAFKA_SETTINGS,
    }
)

#: The keys of `ClusterView.instance` and `ClusterView.is_forked`. They need feature level 4.
INSTANCE_SETTING = "instance"
FORKED_SETTING = "forked"
#: The key of `ClusterView.forked_ms`. It needs feature level 5.
FORKED_MS_SETTING = "forked_ms"
#: The key of `ClusterView.is_restore_paused`. Only a restore sets it, at feature level 5.
RESTORE_PAUSED_SETTING = "restore_paused"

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
