"""Lower and upper bounds on the committed end of a log at a given time.

A response reflects a committed prefix of the log. That prefix includes every record whose effect a
client saw before the request, and no record requested or timestamped after the response. Records
are identified by their line numbers in the dump.
"""

from dataclasses import dataclass

import numpy as np

from tests.proof.checker.columns import NEVER, Int64s, Rows
from tests.proof.checker.logs import PartitionLog
from tests.proof.checker.tables import OK, Tables


@dataclass(frozen=True, slots=True)
class Bracket:
    """The bounds on one log's committed end over time."""

    #: From time `seen_t[i]`, the log is known to include line `seen_line[i]`. Both ascend.
    seen_t: Int64s
    seen_line: Int64s
    #: Records requested after `later_t[i]` are at line `later_line[i]` or later. Both ascend.
    later_t: Int64s
    later_line: Int64s
    #: The line and timestamp of each record. Both ascend.
    record_line: Int64s
    record_ts: Int64s
    slack_ms: int

    def reach(self, t_call: int, t_ret: int, wall_ret: int) -> tuple[int, int]:
        """Return the last log line that a response must reflect, and the last that it may."""
        at = int(np.searchsorted(self.seen_t, t_call, side="left")) - 1
        low = int(self.seen_line[at]) if at >= 0 else -1
        asked = int(np.searchsorted(self.later_t, t_ret, side="right"))
        high = int(self.later_line[asked]) - 1 if asked < len(self.later_t) else NEVER
        if wall_ret != NEVER:
            dated = int(np.searchsorted(self.record_ts, wall_ret + self.slack_ms, side="right"))
            if dated < len(self.record_line):
                high = min(high, int(self.record_line[dated]) - 1)
        return low, max(low, high)


def bracket(tables: Tables, log: PartitionLog, parts: Seen) -> Bracket:
    """Derive the bounds on a log's committed end from the clients' observations."""
    seen_t, seen_line = _seen(log, parts)
    order = np.argsort(seen_t, kind="stable")
    later_t, later_line = _asked_for(log, parts.published)
    later = np.argsort(later_t, kind="stable")
    suffix = np.minimum.accumulate(later_line[later][::-1])[::-1]
    rows = log.parts
    lines = np.concatenate([some["line"] for some in _all(rows)])
    times = np.concatenate([some["ts"] for some in _all(rows)])
    by_line = np.argsort(lines, kind="stable")
    return Bracket(
        seen_t[order],
        np.maximum.accumulate(seen_line[order]),
        later_t[later],
        suffix,
        lines[by_line],
        np.maximum.accumulate(times[by_line]) if len(times) else times,
        tables.slack_ms(),
    )


@dataclass(frozen=True, slots=True)
class Seen:
    """The publishes, deliveries and acks that clients recorded for one log."""

    published: Rows
    delivered: Rows
    acked: Rows


def _all(rows: object) -> list[Rows]:
    names = ("stored", "fired", "cancelled", "moved", "settled", "begun")
    return [getattr(rows, name) for name in names]


def _seen(log: PartitionLog, parts: Seen) -> tuple[Int64s, Int64s]:
    events = log.events
    stored = parts.published.where(
        (parts.published["outcome"] == OK) & events.holds(parts.published["offset"])
    )
    offsets = log.at_position(parts.delivered["position"])
    fired = parts.delivered.where(events.holds(offsets))
    at = events.at(log.at_position(fired["position"]))
    known = events.fired_line[at] != NEVER
    return (
        np.concatenate([stored["t_ret"], fired["t"][known]]),
        np.concatenate([events.line[events.at(stored["offset"])], events.fired_line[at][known]]),
    )


def _asked_for(log: PartitionLog, published: Rows) -> tuple[Int64s, Int64s]:
    events = log.events
    made = published.where(
        (published["outcome"] == OK)
        & (published["duplicate"] == 0)
        & events.holds(published["offset"])
    )
    return made["t_call"], events.line[events.at(made["offset"])]
