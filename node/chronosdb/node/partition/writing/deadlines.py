"""The deadlines of `max_wait`, which each replacement of a pending event inherits.

A deadline is kept among the stored results, under its event's offset. So it is replicated, holds no
personal data, and does not pass to a restored copy. It lasts for the dedup window, which is therefore
the longest wait.
"""

from chronosdb.node.partition.views.stored_results import DEADLINE_PREFIX
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.units import format_duration


def check_wait(max_wait_ms: int, topic: str, window_ms: int) -> None:
    """Raise InvalidArgument if a topic could forget a deadline that is `max_wait_ms` away."""
    if max_wait_ms > window_ms:
        raise InvalidArgument(
            f"max_wait is {format_duration(max_wait_ms)}, but topic {topic!r} remembers a publish"
            f" for {format_duration(window_ms)}: shorten it, or raise the topic's dedup_window_ms"
        )


def find(staging: Staging, offset: int) -> int | None:
    """Return the deadline of the pending event at `offset`, if it has one."""
    return (
        staging.stored_result(_result_id(offset)) if staging.state.results.has_deadlines else None
    )


def note(staging: Staging, offset: int, deadline_ms: int) -> Draft:
    """Stage the deadline of a new event."""
    staging.state.results.has_deadlines = True
    return staging.store_result(_result_id(offset), deadline_ms)


def _result_id(offset: int) -> bytes:
    return DEADLINE_PREFIX + offset.to_bytes(8, "big")
