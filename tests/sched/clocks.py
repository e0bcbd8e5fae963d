"""Times for tests of the queues, on two clocks that are far apart, so that a mix-up shows."""

from chronosdb.sched import Instant


def monotonic(wall_ms):
    return wall_ms + 7_000_000_000


def instant(wall_ms):
    return Instant(wall_ms, monotonic(wall_ms))
