"""What tells a log's deliveries from those of another log that had the same positions (I29)."""

from __future__ import annotations

from typing import Final, NamedTuple

#: A fork moves the `since_ms` that consumers see back by at most this much.
_SHIFT_MAX_MS: Final = 999


class Fork(NamedTuple):
    """The latest restore or loss of data in a log's history. The default stands for none."""

    #: A random number that changes whenever the log may have lost committed records.
    id: int = 0
    #: When that happened; 0 if unknown.
    at_ms: int = 0

    def token(self, since_ms: int) -> int:
        """Return the delivery token of a group that was created or last reset at `since_ms`."""
        return since_ms + self.id

    def reset_ms(self, since_ms: int) -> int:
        """Return the time that the group's consumers see, or 0 if the token is that time.

        Some consumers compare it with the times of events, and others use it to notice repeated
        positions. So a fork changes it, but only slightly, and never makes a new event look old.
        """
        if not self.id:
            return 0
        if 0 < self.at_ms < since_ms:
            return since_ms
        return since_ms - 1 - self.id % _SHIFT_MAX_MS
