"""I3: no event is early. I4: due events are delivered, and promptly while there are no faults."""

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NEVER, NONE, Int64s, Rows
from tests.proof.checker.intake_log import REASONS
from tests.proof.checker.logs import Incarnation, PartitionLog
from tests.proof.checker.tables import Observation
from tests.proof.checker.verdict import Verdict


def check_never_early(case: Case, verdict: Verdict) -> None:
    """Check that no firing or delivery is early by the leader's or the receiver's clock."""
    fired = case.tables.fired.all()
    verdict.judge("I3", "firings", len(fired))
    early = fired["ts"] < fired["due"]
    verdict.violate_rows(
        "I3",
        fired,
        early,
        lambda i: (
            f"{case.at(fired, i)} position {fired['position'][i]} fired "
            f"{fired['due'][i] - fired['ts'][i]} ms early"
        ),
    )
    rows = case.tables.delivered.all()
    verdict.judge("I3", "deliveries", len(rows))
    sent_early = rows["sent_ms"] < rows["due"]
    # The sender and receiver share a clock, apart from recorded steps and skew.
    received_early = rows["wall"] + case.tables.slack_ms() < rows["due"]
    verdict.violate_rows(
        "I3",
        rows,
        sent_early | received_early,
        lambda i: (
            f"{case.at(rows, i)} position {rows['position'][i]}, due {rows['due'][i]}, was sent"
            f" at {rows['sent_ms'][i]} and received at {rows['wall'][i]}"
        ),
    )
    for log, own in case.by_log(rows):
        _check_expiry(log, own, verdict, slack_ms=case.tables.slack_ms())


def _check_expiry(log: PartitionLog, rows: Rows, verdict: Verdict, *, slack_ms: int) -> None:
    """Check that no event is sent after it expires.

    Events already expired in log time when stored are skipped: a backward clock step can cause
    that.
    """
    rows = rows.where(log.events.holds(rows["offset"]))
    at = log.events.at(rows["offset"])
    expires = log.events.expires[at]
    # After a correction, a frame's time may be the due time of an event that has fired early.
    sent_ms = rows["sent_ms"] - slack_ms * np.isin(rows["sent_ms"], log.parts.fired["due"])
    verdict.judge("I3", "deliveries that expire", int((expires != NONE).sum()))
    verdict.violate_rows(
        "I3",
        rows,
        (expires != NONE) & (sent_ms >= expires) & (expires > log.events.ts[at]),
        lambda i: (
            f"{log.name} position {rows['position'][i]}, which expired at {expires[i]}, was sent at"
            f" {rows['sent_ms'][i]}"
        ),
    )


def check_delivered(case: Case, verdict: Verdict) -> None:
    """Check that all due events are delivered, and within the bound during healthy periods."""
    delivered = case.tables.delivered
    for end in case.tables.seen("drained"):
        for log in case.logs_of(end.seen["topic"]):
            _check_fired(log, end, verdict)
            for name in end.seen["groups"]:
                _check_drained(case, log, name, end, verdict)
    for (topic, name), times in _healthy_times(case).items():
        group = case.tables.groups.number(name)
        for log in case.logs_of(topic):
            own = delivered.where((delivered["log"] == log.number) & (delivered["group"] == group))
            first = _first_sent(own, log.events.position)
            for begin, end in times:
                _check_bound(log, first, begin, end, verdict)


def _check_fired(log: PartitionLog, end: Observation, verdict: Verdict) -> None:
    """Check that every due event fired or was cancelled."""
    events = log.events
    rows = log.events.rows()
    at = events.at(rows["offset"])
    due = events.due_now[at] <= end.wall_ms
    open_ = (events.fired_line[at] == NEVER) & (events.cancelled_line[at] == NEVER)
    verdict.judge("I4", "stored events", int(due.sum()))
    verdict.violate_rows(
        "I4",
        rows,
        due & open_,
        lambda i: f"{log.name} offset {rows['offset'][i]} was due but never fired",
        lambda _: [(end.line, None)],
    )


def _check_drained(
    case: Case, log: PartitionLog, name: str, end: Observation, verdict: Verdict
) -> None:
    """Check that every event since the group's start was delivered or otherwise settled."""
    group = case.tables.groups.number(name)
    lives = log.lives.get(group)
    if not lives:
        return
    life = lives[-1]
    table = case.tables.delivered
    own = table.where((table["log"] == log.number) & (table["group"] == group))
    positions = np.arange(max(life.start, log.first_position), log.end_position)
    # Dead-lettered, purged, expired, or settled in a deleted segment for an unknown reason.
    otherwise = life.settled.reason[positions - life.start] > REASONS["acked"]
    if case.may_withhold():
        otherwise |= log.expiries(positions) <= end.wall_ms
    missing = ~np.isin(positions, own["position"]) & ~otherwise
    verdict.judge("I4", "positions drained", len(positions))
    for position in positions[missing].tolist():
        verdict.violate(
            "I4", f"{log.name} position {position} was never delivered to {name}", (end.line, None)
        )
    _check_expired(log, life, name, verdict, slack_ms=case.tables.slack_ms())


def _check_expired(
    log: PartitionLog, life: Incarnation, name: str, verdict: Verdict, *, slack_ms: int
) -> None:
    """Check that events settled as expired had expired by the leader's clock.

    `slack_ms` allows for a backward clock step before the record was written.
    """
    given_up = np.flatnonzero(life.settled.reason == REASONS["expired"])
    offsets = log.at_position(given_up + life.start)
    held = log.events.holds(offsets)
    verdict.judge("I4", "expired", int(held.sum()))
    for at, offset in zip(given_up[held].tolist(), offsets[held].tolist(), strict=True):
        expires = int(log.events.expires[offset - log.events.base])
        if expires == NONE or life.settled.ts[at] + slack_ms < expires:
            verdict.violate(
                "I4",
                f"{log.name} offset {offset} was settled as expired for {name} too early",
                (int(life.settled.line[at]), None),
                log.events.place(offset - log.events.base),
            )


def _healthy_times(case: Case) -> dict[tuple[str, str], list[tuple[Observation, Observation]]]:
    """Return the start and end of each healthy period, by topic and group."""
    begun: dict[tuple[str, str], Observation] = {}
    times: dict[tuple[str, str], list[tuple[Observation, Observation]]] = {}
    for observation in case.tables.seen("healthy"):
        key = observation.seen["topic"], observation.seen["group"]
        if observation.seen["on"]:
            begun[key] = observation
        elif key in begun:
            times.setdefault(key, []).append((begun.pop(key), observation))
    return times


def _check_bound(
    log: PartitionLog, first_sent: Int64s, begin: Observation, end: Observation, verdict: Verdict
) -> None:
    bound = begin.seen["bound_ms"]
    events = log.events
    rows = log.events.rows()
    at = events.at(rows["offset"])
    ready = np.maximum(np.maximum(events.due_now[at], events.ts[at]), events.moved_ts[at])
    meant = (ready >= begin.wall_ms) & (ready < end.wall_ms - bound)
    meant &= events.cancelled_line[at] == NEVER
    # The position is unknown if retention deleted the FIRE record.
    meant &= events.fired_line[at] != 0
    meant &= (events.expires[at] == NONE) | (events.expires[at] > ready + bound)
    late = meant & (first_sent[at] > ready + bound)  # Includes events that were never sent.
    verdict.judge("I4", "events bounded", int(meant.sum()))
    verdict.violate_rows(
        "I4",
        rows,
        late,
        lambda i: (
            f"{log.name} offset {rows['offset'][i]} was due at {ready[i]} but not sent "
            f"within {bound} ms during a healthy period"
        ),
        lambda _: [(begin.line, None), (end.line, None)],
    )


def _first_sent(deliveries: Rows, positions: Int64s) -> Int64s:
    """Return the time each position was first sent, or NEVER."""
    order = np.lexsort((deliveries["sent_ms"], deliveries["position"]))
    known = deliveries["position"][order]
    sent = deliveries["sent_ms"][order]
    if not len(known):
        return np.full(len(positions), NEVER)
    at = np.minimum(np.searchsorted(known, positions), len(known) - 1)
    return np.where((known[at] == positions) & (positions != NONE), sent[at], NEVER)
