"""The deadlines of `max_wait`, which each replacement of a pending event inherits.

A deadline is a receipt under its event's offset, so it is replicated, holds no personal data, and does
not pass to a restored copy. Receipts last for the dedup window, which is therefore the longest wait.
"""

from __future__ import annotations

from chronosdb.node.partition.views.receipts import DEADLINE_PREFIX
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
    return staging.receipt(_token(offset)) if staging.state.receipts.has_deadlines else None


def note(staging: Staging, offset: int, deadline_ms: int) -> Draft:
    """Stage the deadline of a new event."""
    staging.state.receipts.has_deadlines = True
    return staging.add_receipt(_token(offset), deadline_ms)


def _token(offset: int) -> bytes:
    return DEADLINE_PREFIX + offset.to_bytes(8, "big")
