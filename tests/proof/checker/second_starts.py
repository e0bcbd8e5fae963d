"""I27: every second start of an event has a cause, and a change of leader alone is none.

I41: a node or the consumer has logged a reason that fits a cause.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from typing import Final, NamedTuple

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NEVER
from tests.proof.checker.tables import Tables
from tests.proof.checker.verdict import Verdict, place

_MS: Final = 1_000_000
#: These faults end a node's process or move its partitions. Clients can reach the next leader.
_ROUTINE: Final = frozenset({"kill", "startup", "stop", "views", "kill-all", "consumers"})
#: After another fault, a client may need this long to find its connection dead and make a new one.
_RECONNECT_NS: Final = 4000 * _MS
#: An ack may be too late if it is sent when less than this share of the ack timeout is left.
_ACK_MARGIN: Final = 0.5
#: A line that says how many jobs were left out can come this much later.
_LINE_NS: Final = 12_000 * _MS
#: The logged reasons that each cause justifies.
_REASONS: Final = {
    "failed": {"nacked", "interrupted", "unreported", "lease_lost"},
    "worker gone": {"interrupted", "crashed", "worker_lost", "silent", "unreported"},
    "timed out": {"timed_out", "unreported", "lease_lost"},
    "out of reach": {"worker_lost", "silent", "timed_out", "unreported", "lease_lost"},
}


class _Start(NamedTuple):
    t: int
    wall: int
    sent_ms: int
    member: int
    log: int
    group: int
    position: int


def check_second_starts(case: Case, verdict: Verdict) -> None:
    """Check histories whose settings name a grace period. Releases before 0.5.0 had none."""
    tables = case.tables
    if not tables.defaults.get("lease_grace_ms"):
        return
    rows = tables.delivered.all()
    rows = rows.where(np.lexsort([rows[name] for name in ("line", "position", "group", "log")]))
    same = np.ones(max(0, len(rows) - 1), dtype=np.bool_)
    for name in ("log", "group", "position"):
        same &= rows[name][1:] == rows[name][:-1]
    causes = _Causes(tables)
    verdict.judge("I27", "first starts", len(rows) - same.sum())
    verdict.judge("I27", "long jobs", len(causes.jobs))
    for i in np.flatnonzero(same).tolist():
        pair = [_Start(*(int(rows[name][at]) for name in _Start._fields)) for at in (i, i + 1)]
        if cause := next(causes.of(*pair), None):
            verdict.judge("I27", f"repeats: {cause}", 1)
            verdict.judge("I41", "repeats", int(causes.has_logs))
            if causes.has_logs and not causes.logged(*pair):
                text = (
                    f"{case.at(rows, i)} position {pair[0].position} ({cause}) has no logged reason"
                )
                verdict.violate("I41", text, place(rows, i), place(rows, i + 1))
        else:
            text = (
                f"{case.at(rows, i)} position {pair[0].position} was started again, although"
                f" {tables.procs.all[pair[0].member]} was alive, in time and within reach"
            )
            verdict.violate("I27", text, place(rows, i), place(rows, i + 1))


class _Causes:
    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._slack_ms = tables.slack_ms()
        self._acked = tables.acked.all().by("log")
        self._acks = {}
        self.jobs = self._by_event("job")
        self._given_up = self._by_event("gave up")
        self._left = defaultdict(list)
        for one in tables.seen("leaving"):
            self._left[tables.procs.number(one.proc)].append(one.t_ns)
        self._outages = _outages(tables)
        self._steps = [one.t_ns for one in tables.seen("clock") if one.seen["step_ms"]]
        self.has_logs = any(True for _ in tables.seen("reading logs"))
        self._lines = defaultdict(list)
        for one in tables.seen("repeat"):
            self._lines[one.seen["group"], one.seen["reason"]].append(one.t_ns)

    def logged(self, first: _Start, second: _Start) -> str | None:
        """Return a reason that was logged for an event's group in time, and that a cause justifies."""
        groups = self._tables.groups.all[first.group], None
        sent_t = first.t - (first.wall - first.sent_ms + self._slack_ms) * _MS
        for cause in self.of(first, second) if self.has_logs else ():
            if cause == "reset":
                return cause
            for group, reason in product(groups, sorted(_REASONS[cause])):
                if any(sent_t <= t <= second.t + _LINE_NS for t in self._lines[group, reason]):
                    return reason
        return None

    def of(self, first: _Start, second: _Start) -> Iterator[str]:
        """Yield each cause for which an event could start a second time."""
        sent_ms = min(first.sent_ms, second.sent_ms) - self._slack_ms
        sent_t = first.t - (first.wall - sent_ms) * _MS
        causes = {
            "failed": lambda: any(
                sent_t <= t <= second.t for t in self._given_up.get(first[4:], ())
            ),
            "worker gone": lambda: any(first.t <= t <= second.t for t in self._left[first.member]),
            "reset": lambda: self._was_reset(first, sent_t, second.t),
            "timed out": lambda: self._timed_out(first, sent_t, second.t),
            "out of reach": lambda: any(
                begin <= second.t and sent_t <= end and member in {None, first.member}
                for begin, end, member in self._outages
            ),
        }
        return (name for name, applies in causes.items() if applies())

    def _by_event(self, kind: str) -> dict[tuple[int, int, int], list[int]]:
        tables = self._tables
        times = defaultdict(list)
        for one in tables.seen(kind):
            group = tables.groups.number(one.seen["group"])
            for partition, position in zip(
                one.seen["partition"], one.seen["position"], strict=True
            ):
                times[tables.log(one.seen["topic"], partition), group, position].append(one.t_ns)
        return times

    def _was_reset(self, first: _Start, since_t: int, until_t: int) -> bool:
        name = self._tables.groups.all[first.group]
        return any(
            one.args["group"] == name
            and one.call.t_ns <= until_t
            and (not one.ok or since_t <= one.t_ret)
            for one in self._tables.asked("reset_group")
        )

    def _timed_out(self, first: _Start, sent_t: int, until_t: int) -> bool:
        """Tell whether the lease ran out. That of a long job does so only if a clock steps."""
        if any(sent_t <= t <= until_t for t in self._steps):
            return True
        if any(first.t <= t < until_t for t in self.jobs.get(first[4:], ())):
            return False
        tables = self._tables
        settings = tables.defaults | tables.settings.get(tables.log_topic(first.log), {})
        timeout_ns = settings["ack_timeout_ms"] * _MS
        in_time_t = sent_t + timeout_ns * (1 - _ACK_MARGIN)
        is_acked = any(first.t <= t < in_time_t for t in self._ack_times(first))
        return not is_acked and until_t >= sent_t + timeout_ns * 0.98  # Clocks drift.

    def _ack_times(self, start: _Start) -> list[int]:
        if (key := (start.log, start.group)) not in self._acks:
            rows = self._acked.get(start.log, self._tables.acked.none())
            rows = rows.where(rows["group"] == start.group)
            self._acks[key] = rows.where(np.argsort(rows["position"]))
        rows = self._acks[key]
        low, high = np.searchsorted(rows["position"], [start.position, start.position + 1])
        return rows["t_call"][low:high].tolist()


def _outages(tables: Tables) -> list[tuple[int, int, int | None]]:
    """Return when a member, or any (None), may have been unable to reach a serving leader."""
    outages = []
    begun = defaultdict(list)
    members = {one.call.proc for one in tables.asked("join")}
    for one in tables.observations:
        if one.f == "fault" and one.seen["what"] not in _ROUTINE:
            fault = one.proc, one.seen["what"]
            if one.seen["on"]:
                begun[fault].append(one.t_ns)
            elif begun[fault]:
                outages.append((begun[fault].pop(), one.t_ns + _RECONNECT_NS, None))
        elif one.f == "broken" or (one.f == "crash" and one.seen.get("how") == "power cut"):
            # A host without power closes no connection, so its clients learn of it late.
            outages.append((one.t_ns, one.t_ns + _RECONNECT_NS, None))
    for (proc, _), times in begun.items():
        member = tables.procs.number(proc) if proc in members else None
        outages += [(t, NEVER, member) for t in times]
    return outages
