"""I13: an event is pending until it fires or is cancelled, and all responses reflect that."""

import numpy as np

from tests.proof.checker.case import Case, Named
from tests.proof.checker.columns import NEVER, NONE, Mask, Rows
from tests.proof.checker.logs import PartitionLog
from tests.proof.checker.tables import CANCELLED, DONE, FIRED, MISSING, OK, PENDING, Operation
from tests.proof.checker.verdict import Verdict


def check_timers(case: Case, verdict: Verdict) -> None:
    """Check event states in the logs and in count, list, get, cancel and reschedule results."""
    stepped_back = case.first_step_back_ms()
    for log in case.logs.values():
        _check_log(log, stepped_back, verdict)
    for one in case.tables.asked("count_pending"):
        if one.ok:
            _check_count(case, one, verdict)
    for one in case.tables.asked("pending"):
        if one.ok:
            _check_listing(case, one, verdict)
    for table, what in ((case.tables.changed, "changes"), (case.tables.got, "gets")):
        rows = table.where((table["outcome"] == OK) & (table["answer"] != NONE))
        for topic, some in rows.by("topic").items():
            _check_answers(case, topic, some, verdict, what)


def _check_log(log: PartitionLog, stepped_back_ms: int, verdict: Verdict) -> None:
    """Check that an event is cancelled once or fires once, with its latest due time."""
    fired = log.parts.fired
    cancelled = log.parts.cancelled
    moved = log.parts.moved
    verdict.judge("I13", "firings, cancels and moves", len(fired) + len(cancelled) + len(moved))
    # I17 covers a second firing after a backward clock step.
    again = _again(fired) & (fired["ts"] < stepped_back_ms)
    verdict.violate_rows(
        "I13", fired, again, lambda i: f"{log.name} offset {fired['offset'][i]} fired a second time"
    )
    over = _line_of_end(log, cancelled)
    verdict.violate_rows(
        "I13",
        cancelled,
        over | _again(cancelled),
        lambda i: f"{log.name} offset {cancelled['offset'][i]} was cancelled while not pending",
    )
    late = moved.where(log.events.holds(moved["offset"]))
    at = log.events.at(late["offset"])
    gone = (log.events.fired_line[at] < late["line"]) | (
        log.events.cancelled_line[at] < late["line"]
    )
    verdict.violate_rows(
        "I13",
        late,
        gone,
        lambda i: f"{log.name} offset {late['offset'][i]} was rescheduled while not pending",
    )
    known = fired.where(log.events.holds(fired["offset"]))
    wanted = log.events.due_now[log.events.at(known["offset"])]
    verdict.violate_rows(
        "I13",
        known,
        wanted != known["due"],
        lambda i: (
            f"{log.name} offset {known['offset'][i]} fired with due time {known['due'][i]}, "
            f"expected {wanted[i]}"
        ),
    )


def _again(rows: Rows) -> Mask:
    again = np.ones(len(rows), dtype=np.bool_)
    again[np.unique(rows["offset"], return_index=True)[1]] = False
    return again


def _line_of_end(log: PartitionLog, rows: Rows) -> Mask:
    held = log.events.holds(rows["offset"])
    fired = np.zeros(len(rows), dtype=np.bool_)
    fired[held] = log.events.fired_line[log.events.at(rows["offset"][held])] != NEVER
    return fired


def _check_count(case: Case, one: Operation, verdict: Verdict) -> None:
    if any(one.args[name] is not None for name in ("start", "end", "key")):
        return
    logs = case.logs_of(one.args["topic"])
    if not logs or any(log.first_offset for log in logs):
        return
    verdict.judge("I13", "counts", 1)
    lowest = highest = 0
    for log in logs:
        least, most = case.brackets[log.number].reach(one.call.t_ns, one.t_ret, one.wall_ret)
        low, high = case.curve(log).between(least, most)
        lowest = lowest + low
        highest = highest + high
    count = one.ret["count"]
    if not lowest <= count <= highest:
        verdict.violate(
            "I13",
            f"{one.args['topic']}: the pending count was {count}, expected {lowest} to {highest}",
            (one.line, None),
        )


def _check_listing(case: Case, one: Operation, verdict: Verdict) -> None:
    verdict.judge("I13", "listings", 1)
    partitions = np.array(one.ret["partition"], dtype=np.int64)
    offsets = np.array(one.ret["offset"], dtype=np.int64)
    dues = np.array(one.ret["due"], dtype=np.int64)
    if len(dues) > 1 and (dues[1:] < dues[:-1]).any():
        verdict.violate("I13", "pending events were listed out of order", (one.line, None))
    for log in case.logs_of(one.args["topic"]):
        own = offsets[partitions == case.partition(log)]
        least, most = case.brackets[log.number].reach(one.call.t_ns, one.t_ret, one.wall_ret)
        must, may = _listed(log, one, least, most)
        every = np.arange(log.events.base, log.events.stop)
        got = np.isin(every, own)
        # Offsets in deleted segments cannot be checked.
        must = must & (every >= log.first_offset)
        may = may | (every < log.first_offset)
        for offset in every[got & ~may].tolist():
            verdict.violate(
                "I13", f"{log.name} offset {offset} was listed but not pending", (one.line, None)
            )
        for offset in every[must & ~got].tolist():
            verdict.violate(
                "I13", f"{log.name} offset {offset} was pending but not listed", (one.line, None)
            )
        if len(own) != len(np.unique(own)):
            verdict.violate("I13", f"{log.name}: an event was listed twice", (one.line, None))


def _listed(log: PartitionLog, one: Operation, least: int, most: int) -> tuple[Mask, Mask]:
    """Mark the offsets pending and in range throughout a request, and at any point in it."""
    events = log.events
    args = one.args
    over = np.minimum(events.fired_line, events.cancelled_line)
    must = (events.line <= least) & (over > most)
    may = (events.line <= most) & (over > least)
    moved = np.isin(np.arange(events.base, events.stop), log.parts.moved["offset"])
    low = NONE if args["start"] is None else args["start"]
    high = NEVER if args["end"] is None else args["end"]
    inside = (events.due >= low) & (events.due < high)
    bounded = args["start"] is not None or args["end"] is not None
    must &= inside & ~(moved & bounded) & (args["key"] is None)
    return must, may & (inside | moved)


def _check_answers(case: Case, topic: int, rows: Rows, verdict: Verdict, what: str) -> None:
    """Check that each reported event state held in some partition during the request."""
    logs = [log for log in case.logs.values() if case.tables.log_topic(log.number) == topic]
    if not logs or any(log.first_offset for log in logs):
        return
    verdict.judge("I13", what, len(rows))
    # The window uses log time, which differs from wall time after a clock step.
    window_ms = case.tables.window_ms(topic) - case.tables.slack_ms()
    names = {DONE: "moved", FIRED: "fired", CANCELLED: "cancelled", PENDING: "pending"}
    for i in range(len(rows)):
        answer = int(rows["answer"][i])
        named = case.named(rows, i)
        if answer == MISSING:
            true = all(_is_missing(one, int(rows["wall_ret"][i]) - window_ms) for one in named)
        else:
            true = any(_was(one, at, answer) for one in named for at in one.records)
        if not true:
            verdict.violate(
                "I13",
                f"{case.tables.topics.all[topic]}: an event was reported as "
                f"{names.get(answer, 'not there')}, which was never true during the request",
                (int(rows["line"][i]), None),
            )


def _is_missing(one: Named, forgotten_ms: int) -> bool:
    """Return whether an id may be unknown: not yet stored, or finished and outside the window."""
    events = one.log.events
    stored = [at for at in one.records if events.line[at] <= one.least]
    return all(
        events.ts[at] <= forgotten_ms
        and min(events.fired_line[at], events.cancelled_line[at]) <= one.most
        for at in stored
    )


def _was(one: Named, at: int, answer: int) -> bool:
    events = one.log.events
    if answer == FIRED:
        return bool(events.fired_line[at] <= one.most)
    if answer == CANCELLED:
        return bool(events.cancelled_line[at] <= one.most)
    # The result was "pending" or "rescheduled". Both require a pending event.
    return bool(min(events.fired_line[at], events.cancelled_line[at]) > one.least)
