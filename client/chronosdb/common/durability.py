"""The warning about a `min_insync` that promises more than the topic's `acks` keeps."""

from collections.abc import Collection, Mapping
from typing import Final

from chronosdb.common.arguments import ACKS

_SETTINGS: Final = ("replication", "min_insync", "acks")


def insync_warning(
    topic: str, settings: Mapping[str, int], changed: Collection[str] = _SETTINGS
) -> str | None:
    """Return a warning if `min_insync` is above a majority, unless `changed` does not concern that."""
    least = settings.get("min_insync", 1)
    is_above = least > settings.get("replication", 1) // 2 + 1
    if not is_above or settings.get("acks") == ACKS.index("all") or not {*changed} & {*_SETTINGS}:
        return None
    return (
        f"topic {topic} has min_insync {least}, but acknowledges a publish that fewer replicas have;"
        f" to wait for all that are in sync, run `chronos topic update {topic} --set acks=all`"
    )
