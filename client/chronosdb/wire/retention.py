"""The warning about a retention limit that the dedup window overrides."""

from __future__ import annotations

from collections.abc import Mapping


class RetentionWarning(UserWarning):
    """A topic got a size limit, but no dedup window to match it."""

    def __init__(self, message: str) -> None:
        super().__init__(message)


def window_warning(topic: str, given: Mapping[str, int], settings: Mapping[str, int]) -> str | None:
    """Return a warning if a size limit was `given` to a topic whose `settings` name no window."""
    if not given.get("retention_bytes") or "dedup_window_ms" in settings:
        return None
    return (
        f"topic {topic}: retention_bytes deletes nothing inside the dedup window, which is 7 days"
        " unless the node sets another; set dedup_window_ms too, to a time whose events fit"
    )
