"""I6: offsets and positions have no gaps, and appends and first deliveries are in order."""

from collections.abc import Iterator

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NEVER, NONE, Int64s, Mask, Rows
from tests.proof.checker.key_order import check_key_order, has_mode
from tests.proof.checker.logs import PartitionLog
from tests.proof.checker.tables import OK
from tests.proof.checker.verdict import Verdict


def check_order(case: Case, verdict: Verdict) -> None:
    for log in case.logs.values():
        _check_dense(log, verdict)
    table = case.tables.published
    first = table.where(
        (table["outcome"] == OK) & (table["duplicate"] == 0) & (table["log"] != NONE)
    )
    for rows in first.by("log").values():
        _check_appends(case, rows, verdict)
    for rows in case.tables.delivered.all().by("log").values():
        _check_places(case, rows, verdict)
        for own in rows.by("group").values():
            log_number = int(own["log"][0])
            group = int(own["group"][0])
            if has_mode(case, log_number, group, "keyed"):
                check_key_order(case, own, verdict)
            elif has_mode(case, log_number, group, "fair"):
                for of_key in own.by("key").values():
                    _check_first_deliveries(case, of_key, verdict)
            else:
                _check_first_deliveries(case, own, verdict)


def _check_dense(log: PartitionLog, verdict: Verdict) -> None:
    stored = log.parts.stored
    fired = log.parts.fired
    verdict.judge("I6", "offsets and positions", len(stored) + len(fired))
    fresh = stored.where(stored["offset"] >= log.first_offset)
    _check_row(log, fresh, "offset", log.first_offset, verdict)
    _check_row(log, fired, "position", log.first_position, verdict)
    same = fired["line"][1:] == fired["line"][:-1]
    back = (fired["due"][1:] < fired["due"][:-1]) | (
        (fired["due"][1:] == fired["due"][:-1]) & (fired["offset"][1:] <= fired["offset"][:-1])
    )
    verdict.violate_rows(
        "I6",
        fired.where(np.arange(1, len(fired))),
        same & back,
        lambda i: f"{log.name} position {fired['position'][i + 1]} fired out of due-time order",
    )


def _check_row(log: PartitionLog, rows: Rows, name: str, first: int, verdict: Verdict) -> None:
    """Check that a column counts up from `first`. Report the start of each wrong stretch."""
    wrong = rows[name] != first + np.arange(len(rows))
    verdict.violate_rows(
        "I6",
        rows,
        wrong & ~_shifted(wrong),
        lambda i: f"{log.name}: {name} {rows[name][i]} is not consecutive",
    )


def _shifted(mask: Mask) -> Mask:
    """Shift a mask by one row, so that each row has the previous row's value."""
    return np.concatenate([[False], mask[:-1]]) if len(mask) else mask


def _check_appends(case: Case, rows: Rows, verdict: Verdict) -> None:
    """Check that a publish has a higher offset than all publishes that finished before it."""
    by_answer = rows.where(np.argsort(rows["t_ret"], kind="stable"))
    highest = np.maximum.accumulate(by_answer["offset"])
    before = np.searchsorted(by_answer["t_ret"], rows["t_call"], side="left") - 1
    known = before >= 0
    wrong = known & (highest[np.maximum(before, 0)] >= rows["offset"])
    verdict.judge("I6", "appends", len(rows))
    verdict.violate_rows(
        "I6",
        rows,
        wrong,
        lambda i: (
            f"{case.at(rows, i)} offset {rows['offset'][i]} is not above offset "
            f"{highest[before[i]]}, which was acknowledged before this publish began"
        ),
    )


def _check_places(case: Case, rows: Rows, verdict: Verdict) -> None:
    """Check that every delivery of a position has the same offset, and that the log agrees."""
    log = case.logs.get(int(rows["log"][0]))
    verdict.judge("I6", "positions delivered", len(rows))
    if log is None:
        order = np.argsort(rows["position"], kind="stable")
        ordered = rows.where(order)
        same = ordered["position"][1:] == ordered["position"][:-1]
        wrong = np.concatenate([[False], same & (ordered["offset"][1:] != ordered["offset"][:-1])])
    else:
        ordered = rows
        said = log.at_position(rows["position"])
        gone = rows["position"] < log.first_position
        wrong = ~gone & (said != rows["offset"])
    verdict.violate_rows(
        "I6",
        ordered,
        wrong,
        lambda i: (
            f"{case.at(ordered, i)} position {ordered['position'][i]} was delivered with the "
            f"wrong offset {ordered['offset'][i]}"
        ),
    )


def _check_first_deliveries(case: Case, rows: Rows, verdict: Verdict) -> None:
    """Check that a group's first deliveries are sent in position order.

    A position is excused if a disturbance after it fired may have hidden its real first delivery,
    which could have been in flight to a disconnected member. It is also excused if a member returned
    that very position unread: to share its buffer, or because it took the event for expired. So may
    a node whose clock was ahead.
    """
    first = first_times(rows)
    overtaken = np.zeros(len(first), dtype=np.bool_)
    for some in (_overtaken(first, case.tables.slack_ms()), *map(_overtaken_in, _members(first))):
        overtaken[some] = True
    number = int(rows["log"][0])
    group = int(rows["group"][0])
    fired_ms = fire_times(case.logs.get(number), first["position"])
    losses = disturbances(case, number, group)
    if has_mode(case, number, group, "shared"):  # Its other members go on meanwhile.
        losses += [(one.t_ns, one.wall_ms) for one in case.tables.seen("broken")]
    excused = overtaken & disturbed(losses, fired_ms - case.tables.slack_ms(), first["t"])
    if number in case.logs:
        expires_ms = case.logs[number].expiries(first["position"])
        excused |= overtaken & (expires_ms <= first["sent_ms"] + case.tables.slack_ms())
    returned_t = _returned(case, number, group)
    for i in np.flatnonzero(overtaken & ~excused).tolist():
        excused[i] = returned_t.get(int(first["position"][i]), NEVER) <= first["t"][i]
    verdict.judge("I6", "first deliveries", int((~excused).sum()))
    verdict.judge("I6", "excused by a loss", int(excused.sum()))
    verdict.violate_rows(
        "I6",
        first,
        overtaken & ~excused,
        lambda i: (
            f"{case.at(first, i)} position {first['position'][i]} was first sent to the group"
            " after a higher one"
        ),
    )


def _returned(case: Case, log: int, group: int) -> dict[int, int]:
    """Return when each position was first returned to a group from a member's buffer."""
    tables = case.tables
    times = dict[int, int]()
    for one in tables.seen("returned"):
        seen = one.seen
        is_own = tables.log(seen["topic"], seen["partition"]) == log
        if is_own and seen["group"] == tables.groups.all[group]:
            for position in seen["position"]:
                times.setdefault(position, one.t_ns)
    return times


def disturbed(found_at: list[tuple[int, int]], since_ms: Int64s, until_t: Int64s) -> Mask:
    """Mark the intervals from `since_ms` (wall) to `until_t` (monotonic) with a disturbance."""
    if not found_at:
        return np.zeros(len(since_ms), dtype=np.bool_)
    times = np.array(sorted(found_at), dtype=np.int64)
    latest_ms = np.maximum.accumulate(times[:, 1])
    before = np.searchsorted(times[:, 0], until_t, side="right") - 1
    found: Mask = (before >= 0) & (latest_ms[np.maximum(before, 0)] >= since_ms)
    return found


def first_times(rows: Rows) -> Rows:
    """Return the first delivery of each position, in history order."""
    _, first = np.unique(rows["position"], return_index=True)
    some = rows.where(np.sort(first))
    return some.where(some["attempt"] == 1)


def _overtaken(rows: Rows, slack_ms: int) -> Int64s:
    """Return the indices of deliveries sent after a higher position, allowing for clock skew."""
    order = np.lexsort((rows["position"], rows["sent_ms"]))
    sent = rows["sent_ms"][order]
    positions = rows["position"][order]
    if not len(order):
        return order
    highest = np.maximum.accumulate(positions)
    before = np.searchsorted(sent, sent - slack_ms, side="left") - 1
    wrong = (before >= 0) & (highest[np.maximum(before, 0)] > positions)
    return order[wrong]


def _members(rows: Rows) -> Iterator[tuple[Rows, Int64s]]:
    for member in np.unique(rows["member"]):
        at = np.flatnonzero(rows["member"] == member)
        yield rows.where(at), at


def _overtaken_in(own: tuple[Rows, Int64s]) -> Int64s:
    """Return the indices of deliveries that a member received after a higher position."""
    rows, at = own
    return at[rows["position"] < np.maximum.accumulate(rows["position"])]


def disturbances(case: Case, log: int, group: int) -> list[tuple[int, int]]:
    """Return the times at which deliveries may have been lost or leases reassigned."""
    topic = case.tables.topics.all[case.tables.log_topic(log)]
    place = {"topic": topic, "group": case.tables.groups.all[group]}
    times = [
        (observation.t_ns, observation.wall_ms)
        for observation in case.tables.observations
        if observation.f in {"crash", "stop", "start", "serving", "fault"}
    ]
    times += _departures(case, place)
    times += [
        (one.call.t_ns, min(one.wall_ret, case.tables.end_wall_ms))
        for f in ("join", "reset_group")
        for one in case.tables.asked(f)
        if place.items() <= one.args.items()
    ]
    if not has_mode(
        case, log, group, "ordered"
    ):  # A change of controls takes buffered events back.
        times += [
            (one.call.t_ns, min(one.wall_ret, case.tables.end_wall_ms))
            for one in case.tables.asked("steer")
            if one.args["change"] and place.items() <= one.args.items()
        ]
    return times + _new_leaders(case, log)


def _departures(case: Case, place: dict[str, str]) -> list[tuple[int, int]]:
    """Return when each member began and finished leaving. Its events move at some time between."""
    began_t = dict[str, int]()
    times = []
    for one in case.tables.observations:
        if one.f == "leaving" and place.items() <= one.seen.items():
            began_t[one.proc] = one.t_ns
        elif one.f == "left" and place.items() <= one.seen.items():
            times.append((began_t.pop(one.proc, one.t_ns), one.wall_ms))
    return times


def _new_leaders(case: Case, log: int) -> list[tuple[int, int]]:
    """Return the times of a log's leader changes, which can happen without any fault."""
    begin_t, begin_ms = case.tables.begin
    epochs = case.tables.epochs.where(case.tables.epochs["log"] == log)
    slack_ms = case.tables.slack_ms()
    return [
        (begin_t + (ts_ms - begin_ms - slack_ms) * 1_000_000, ts_ms + slack_ms)
        for ts_ms in epochs["ts"].tolist()
    ]


def fire_times(log: PartitionLog | None, positions: Int64s) -> Int64s:
    """Return the fire time of each position, or 0 where it is unknown."""
    times = np.zeros(len(positions), dtype=np.int64)
    if log is not None:
        offsets = log.at_position(positions)
        held = log.events.holds(offsets)
        fired = log.events.fired_ts[log.events.at(offsets[held])]
        times[held] = np.where(fired == NEVER, 0, fired)
    return times
