"""One moment on both of the clocks that deliveries depend on."""

from typing import NamedTuple


class Instant(NamedTuple):
    """The same moment on the wall clock and on the monotonic clock.

    Retries are due at a wall-clock time, because they are logged and another node may deliver them.
    Leases and the rates of keys exist only in memory. They use the monotonic clock, so that a step
    of the wall clock neither ends nor prolongs them.
    """

    wall_ms: int
    monotonic_ms: int

    def to_wall(self, monotonic_ms: int) -> int:
        """Convert a monotonic time to the wall clock, as the two clocks stand now."""
        return monotonic_ms + self.wall_ms - self.monotonic_ms

    def to_monotonic(self, wall_ms: int) -> int:
        """Convert a wall-clock time to the monotonic clock, as the two clocks stand now."""
        return wall_ms + self.monotonic_ms - self.wall_ms
