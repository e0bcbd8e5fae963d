"""Tells a log's present deliveries from those made before it lost records (guarantee I29).

After a restore or a loss of data, the log *forks*: new events get positions that other events had
before. An ack for one of the old events must not settle the new one, so the fork changes the number
that deliveries carry.
"""

from typing import Final, NamedTuple

#: A fork moves the `since_ms` that consumers see back by at most this much.
_SHIFT_MAX_MS: Final = 999


class Fork(NamedTuple):
    """The latest restore or loss of data in a log's history. The default stands for none."""

    #: A random number that changes whenever the log may have lost committed records.
    id: int = 0
    #: When that happened; 0 if unknown.
    at_ms: int = 0

    def generation(self, since_ms: int) -> int:
        """Return the generation of a group that was created or last reset at `since_ms`."""
        return since_ms + self.id

    def reset_ms(self, since_ms: int) -> int:
        """Return the `since_ms` that consumers are shown, or 0 if `generation` returns that time.

        Some consumers compare this value with the times of events, and others watch it for changes,
        to notice that positions repeat. So a fork must change it, but only slightly. It moves back,
        so that no new event looks older than the group. A group that was created or reset after the
        fork keeps its time.
        """
        if not self.id:
            return 0
        if 0 < self.at_ms < since_ms:
            return since_ms
        return since_ms - 1 - self.id % _SHIFT_MAX_MS
