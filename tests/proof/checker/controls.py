"""I24: a paused group is sent nothing, a limited one keeps its limits, and fair keys take turns."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NONE, Rows
from tests.proof.checker.key_order import has_mode
from tests.proof.checker.order import disturbances, disturbed, fire_times, first_times
from tests.proof.checker.verdict import Verdict, place

#: After a fault, a node of a cluster may miss a change for this long, until it loses its lease.
_CUT_OFF_MS: Final = 3000
#: A lease counts against the limit for this long even if its node is cut off.
_COUNTED_MS: Final = 500
#: The time that a fair group may take to read a key.
_LOOK_AHEAD_MS: Final = 1000
_KEY_LIMITS: Final = ("key_rate", "key_concurrency")


@dataclass(frozen=True, slots=True)
class _Period:
    """A time in which a group's controls were certainly in force on every node."""

    topic: str
    group: str
    controls: dict[str, Any]
    start_ms: int
    end_ms: int
    line: int


def check_controls(case: Case, verdict: Verdict) -> None:
    tables = case.tables
    delivered = case.tables.delivered.all()
    for period in _periods(case):
        rows = delivered.where(
            (case.topics(delivered) == tables.topics.number(period.topic))
            & (delivered["group"] == tables.groups.number(period.group))
            & (delivered["sent_ms"] > period.start_ms)
            & (delivered["sent_ms"] < period.end_ms)
        )
        if period.controls["paused"]:
            verdict.judge("I24", "pauses", 1)
            for i in range(len(rows)):
                text = f"{case.at(rows, i)} sent an event to the paused group {period.group}"
                verdict.violate("I24", text, place(rows, i), (period.line, None))
        _check_limits(case, period, rows, verdict)
    for log, of_log in delivered.by("log").items():
        for group, own in of_log.by("group").items():
            if has_mode(case, log, group, "fair"):
                _check_turns(case, own, verdict)


def _check_limits(case: Case, period: _Period, rows: Rows, verdict: Verdict) -> None:
    if period.controls["rate"] is not None:
        _check_rate(case, period, rows, verdict)
    if period.controls["concurrency"] is not None:
        _check_concurrency(case, period, verdict)
    if period.controls.get("key_rate"):
        _check_key_rate(case, period, rows, verdict)
    if period.controls.get("key_concurrency"):
        for key in sorted({one.seen["key"] for one in case.tables.seen("held")} - {""}):
            _check_concurrency(case, period, verdict, key)


def _periods(case: Case) -> Iterator[_Period]:
    """Yield the times between a change of controls and a read that still shows its result."""
    tables = case.tables
    is_cluster = len(tables.traced.all()) > 0
    faults = [one for one in tables.observations if one.f in {"fault", "crash", "stop"}]
    for change, read in pairwise(tables.asked("steer")):
        if change.ok and read.ok and not read.args["change"] and change.ret == read.ret:
            may_lag = is_cluster and any(one.t_ns < change.t_ret for one in faults)
            start_ms = change.wall_ret + tables.slack_ms() + _CUT_OFF_MS * may_lag
            end_ms = read.call.wall_ms - tables.slack_ms()
            topic = read.args["topic"]
            group = read.args["group"]
            if start_ms < end_ms and group == change.args["group"]:
                yield _Period(topic, group, read.ret, start_ms, end_ms, change.line)


def _check_rate(case: Case, period: _Period, rows: Rows, verdict: Verdict) -> None:
    """Check every interval between two deliveries against the rate and the bursts."""
    tables = case.tables
    rate = period.controls["rate"]
    slack_ms = case.tables.slack_ms()
    epochs_ms = tables.epochs["ts"][tables.epochs["log"] == tables.log(period.topic, 0)]
    keepers = 1 + ((epochs_ms > period.start_ms - 2 * slack_ms) & (epochs_ms < period.end_ms)).sum()
    nodes = len(case.logs_of(period.topic)) if len(tables.traced.all()) else 1
    allowed = (1 + rate / 10) * (keepers + nodes) + rate * (slack_ms + 1) / 1000
    verdict.judge("I24", "deliveries under a rate", len(rows))
    _check_bursts(period, rows, rate, allowed, verdict)


def _check_bursts(
    period: _Period, rows: Rows, rate: float, allowed: float, verdict: Verdict
) -> None:
    rows = rows.where(np.argsort(rows["sent_ms"], kind="stable"))
    excess = np.arange(len(rows)) - rate * (rows["sent_ms"] - period.start_ms) / 1000
    verdict.violate_rows(
        "I24",
        rows,
        1 + excess - np.minimum.accumulate(excess) > allowed,
        lambda _: f"group {period.group} was sent more than {rate} events per second",
        lambda _: [(period.line, None)],
    )


def _check_key_rate(case: Case, period: _Period, rows: Rows, verdict: Verdict) -> None:
    """Check each key's deliveries in the same way. A new leader or a reset starts afresh."""
    tables = case.tables
    rate = period.controls["key_rate"]
    for log, of_log in rows.where(rows["key"] != NONE).by("log").items():
        epochs_ms = tables.epochs["ts"][tables.epochs["log"] == log]
        starts = (
            1 + _resets(case, period) + (epochs_ms > period.start_ms - 2 * tables.slack_ms()).sum()
        )
        allowed = (1 + rate / 10) * starts + rate * (tables.slack_ms() + 1) / 1000
        for own in of_log.by("key").values():
            verdict.judge("I24", "deliveries under a key's rate", len(own))
            _check_bursts(period, own, rate, allowed, verdict)


def _resets(case: Case, period: _Period) -> int:
    slack_ms = case.tables.slack_ms()
    return sum(
        one.call.wall_ms < period.end_ms + slack_ms and one.wall_ret > period.start_ms - slack_ms
        for one in case.tables.asked("reset_group")
    )


def _check_concurrency(case: Case, period: _Period, verdict: Verdict, key: str = "") -> None:
    """Count the leases that overlap. A successful extension proves that one lasted until then."""
    slack_ms = case.tables.slack_ms()
    limit = period.controls["key_concurrency" if key else "concurrency"]
    if _resets(case, period):
        return  # The extension may have been that of a later delivery.
    edges = []
    for one in case.tables.seen("held"):
        sent_ms = one.seen["sent_ms"]
        until_ms = min(one.seen["until_ms"], sent_ms + _COUNTED_MS) - slack_ms
        is_own = (one.seen["topic"], one.seen["group"]) == (period.topic, period.group)
        is_own &= key in {"", one.seen.get("key")}
        if is_own and period.start_ms < sent_ms < min(period.end_ms, until_ms - slack_ms):
            edges += [(sent_ms + slack_ms, 1, one.line), (until_ms, -1, one.line)]
    verdict.judge(
        "I24", "leases under a key's limit" if key else "leases under a limit", len(edges) // 2
    )
    leases = 0
    for _, step, line in sorted(edges):
        leases += step
        if leases > limit and step > 0:
            text = f"group {period.group} had {leases} leases, and its limit is {limit}"
            verdict.violate("I24", text, (line, None), (period.line, None))


def _check_turns(case: Case, rows: Rows, verdict: Verdict) -> None:
    """Check that no key is served twice while another waits, besides events that had their turn.

    Other members and expiry use turns that the history does not show.
    """
    tables = case.tables
    number = int(rows["log"][0])
    group = int(rows["group"][0])
    log = case.logs.get(number)
    name = tables.groups.all[group]
    joins = [one for one in tables.asked("join") if one.args["group"] == name]
    is_alone = len({one.call.proc.rpartition(".")[0] for one in joins}) == 1
    if log is None or not is_alone or (log.events.expires != NONE).any():
        return
    first = first_times(rows)
    slack_ms = tables.slack_ms()
    sent_ms = first["sent_ms"]
    keys = first["key"]
    fired_ms = fire_times(log, first["position"])
    since_ms = np.where(fired_ms > 0, fired_ms + _LOOK_AHEAD_MS, sent_ms)
    for key in np.unique(keys):
        own = np.flatnonzero(keys == key)
        since_ms[own[1:]] = np.maximum(since_ms[own[1:]], np.maximum.accumulate(sent_ms[own])[:-1])
    excused = disturbed(disturbances(case, number, group), since_ms - slack_ms, first["t"])
    for one in tables.asked("steer"):  # A key at its limit misses turns.
        if one.args["group"] == name and any(map(one.args["change"].get, _KEY_LIMITS)):
            excused |= sent_ms >= one.call.wall_ms - slack_ms
    allowed = 1 + max(one.args["credits"] for one in joins)
    for i in np.flatnonzero(~excused & (since_ms + slack_ms < sent_ms - slack_ms)).tolist():
        between = (sent_ms > since_ms[i] + slack_ms) & (sent_ms < sent_ms[i] - slack_ms)
        most = np.unique(keys[between], return_counts=True)[1].max(initial=0)
        verdict.judge("I24", "waits for a turn", 1)
        if most > allowed:
            text = f"{log.name} position {first['position'][i]} waited for {most} events of one key"
            verdict.violate("I24", text, place(first, i))
