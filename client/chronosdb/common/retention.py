"""Cleanup policies, and the warning about a limit that the dedup window overrides."""

from collections.abc import Mapping
from typing import Final

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.text import quoted

#: The names of the `cleanup` setting's values, which are Kafka's.
CLEANUP: Final = ("delete", "compact", "compact,delete")


def cleanup_number(name: str) -> int:
    """Convert a cleanup policy, whose parts may be in any order, to the setting's value."""
    policy = ",".join(sorted({part.strip() for part in name.split(",")}))
    if policy not in CLEANUP:
        raise InvalidArgument(
            f"the cleanup policy must be 'delete', 'compact' or 'compact,delete', not {quoted(name)}"
        )
    return CLEANUP.index(policy)


class RetentionWarning(UserWarning):
    """A topic got a size limit or compaction, but no dedup window to match it."""

    def __init__(self, message: str) -> None:
        super().__init__(message)


def window_warning(topic: str, given: Mapping[str, int], settings: Mapping[str, int]) -> str | None:
    """Return a warning if `given` sets a size limit or compaction, but no dedup window is set.

    `settings` are all of the topic's own settings after the change.
    """
    if not (given.get("retention_bytes") or given.get("cleanup")) or "dedup_window_ms" in settings:
        return None
    subject = "retention_bytes" if given.get("retention_bytes") else "compaction"
    return (
        f"topic {topic}: {subject} deletes nothing inside the dedup window, which is 7 days"
        " unless the node sets another; set dedup_window_ms too, to a time whose events fit"
    )
