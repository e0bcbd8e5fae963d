"""The warning about a retention limit that the dedup window overrides."""

from __future__ import annotations

import logging
from collections.abc import Mapping


def warn_of_window(
    logger: logging.Logger, topic: str, given: Mapping[str, int], settings: Mapping[str, int]
) -> None:
    """Warn if a request has `given` a size limit to a topic whose `settings` name no window."""
    if given.get("retention_bytes") and "dedup_window_ms" not in settings:
        logger.warning(
            "topic %s: retention_bytes deletes nothing inside the dedup window, which is 7 days"
            " unless the node sets another; set dedup_window_ms too, to a time whose events fit",
            topic,
        )
