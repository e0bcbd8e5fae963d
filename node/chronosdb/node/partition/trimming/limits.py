"""The limits that retention and compaction enforce."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RetentionLimits:
    """Limits on how much of a partition's log is kept; 0 means no limit."""

    #: The age at which a segment may be deleted, once it has also left the dedup window.
    ms: int = 0
    #: The log size above which the oldest segments may be deleted.
    nbytes: int = 0
    #: Nothing is deleted until this group exists, because it must see every event.
    required_group: str | None = None
    #: Whether the last event of each key is kept. `ms` and `nbytes` then apply to those events.
    compacts: bool = False
    #: How long compaction keeps a tombstone, from the first pass that meets it.
    tombstone_ms: int = 24 * 3_600_000
    #: Whether events go regardless of the offsets that Kafka groups have committed.
    ignores_offsets: bool = False

    def __bool__(self) -> bool:
        return bool(self.ms or self.nbytes or self.compacts)
