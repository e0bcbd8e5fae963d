"""The settings of a topic. The metadata, the command line and the dashboard all read this table.

Every Raft replica validates commands against the bounds, so those of a released setting never change.
CONTRIBUTING.md says how to add a setting.
"""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Final

from chronosdb.wire.limits import MAX_REPLICATION, OLDEST_LEVEL


@dataclass(frozen=True, slots=True)
class Setting:
    """One topic setting. Its value is an integer from `low` to `high`."""

    meaning: str
    #: A value as the command line takes it.
    example: str
    _: KW_ONLY
    #: The feature level that added it. An older replica would reject the setting, and diverge.
    level: int = OLDEST_LEVEL
    low: int = 0
    high: int | None = None


#: A group can override these.
RETRY: Final[Mapping[str, Setting]] = {
    "max_attempts": Setting("Failures before an event becomes a dead letter", "3", low=1),
    "ack_timeout_ms": Setting("Length of a delivery lease", "5m", low=1),
    "backoff_ms": Setting("First retry delay", "1s"),
    "backoff_max_ms": Setting("Longest retry delay", "1h"),
}

#: These concern every kind of client.
GENERAL: Final[Mapping[str, Setting]] = {
    **RETRY,
    "dedup_window_ms": Setting("How long ids are remembered", "3d"),
    "retention_ms": Setting("Age at which finished events are deleted", "30d"),
    "retention_bytes": Setting("Size of a partition's log at which they are deleted", "10GB"),
    "cleanup": Setting(
        "What removes old events: delete, compact or compact,delete", "compact", high=2
    ),
    "tombstone_ms": Setting("How long compaction keeps a tombstone", "1d"),
    "protected": Setting("Whether deleting the topic is refused: true or false", "true", high=1),
    "max_delay_ms": Setting("How far ahead an event may be due", "30d"),
    "max_pending": Setting("Pending events per partition", "1000000"),
    "replication": Setting("Replicas per partition", "3", low=1, high=MAX_REPLICATION),
    "min_insync": Setting("Smallest size of the in-sync set", "2", low=1, high=MAX_REPLICATION),
    "acks": Setting("Replicas that sync before a publish returns", "all", high=2),
}

#: These concern only Kafka's clients.
KAFKA: Final[Mapping[str, Setting]] = {
    "timestamp_type": Setting("Whether a Kafka record has the time of its firing", "1", high=1),
    "retention_ignores_offsets": Setting(
        "Whether retention ignores the offsets of Kafka groups", "1", high=1
    ),
}

ALL: Final[Mapping[str, Setting]] = {**GENERAL, **KAFKA}
