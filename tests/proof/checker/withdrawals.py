"""I4's exception: only events that a client named are withdrawn, and no handler starts them."""

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NEVER, NONE, Rows
from tests.proof.checker.intake_log import REASONS
from tests.proof.checker.logs import Incarnation, PartitionLog
from tests.proof.checker.tables import FAIL, Operation
from tests.proof.checker.verdict import Verdict, place


def check_withdrawals(case: Case, verdict: Verdict) -> None:
    """Check the logged withdrawals against requests and deliveries, and the answers against both."""
    delivered = case.tables.delivered
    for log in case.logs.values():
        rows = delivered.where(delivered["log"] == log.number)
        for position, record in case.tables.withdrawn.get(log.number, {}).items():
            verdict.judge("I4", "withdrawn from all groups", 1)
            own = rows.where(rows["position"] == position)
            _check_requested(case, log, position, record.line, verdict)
            _check_unstarted(case, log, own, (record.line, record.seen["ts_ms"]), verdict)
        for group, lives in log.lives.items():
            for life in lives:
                _check_group(case, log, rows.where(rows["group"] == group), life, verdict)
    for one in case.tables.asked("withdraw"):
        if one.ok:
            _check_answer(case, one, verdict)


def _check_group(
    case: Case, log: PartitionLog, rows: Rows, life: Incarnation, verdict: Verdict
) -> None:
    rows = rows.where(rows["sent_ms"] + case.tables.slack_ms() < life.until_ts)
    for at in np.flatnonzero(life.settled.reason == REASONS["withdrawn"]).tolist():
        position = life.start + at
        line = int(life.settled.line[at])
        if position not in case.tables.withdrawn.get(log.number, {}):
            verdict.judge("I4", "withdrawn from one group", 1)
            own = rows.where(rows["position"] == position)
            _check_requested(case, log, position, line, verdict)
            _check_unstarted(case, log, own, (line, int(life.settled.ts[at])), verdict)


def _check_requested(
    case: Case, log: PartitionLog, position: int, line: int, verdict: Verdict
) -> None:
    offsets = log.at_position(np.array([position]))
    if not log.events.holds(offsets)[0]:  # Retention has deleted the event.
        return
    at = int(log.events.at(offsets)[0])
    topic = log.name.rpartition("/")[0]
    for one in (*case.tables.asked("withdraw"), *case.tables.asked("withdraw_where")):
        if one.args["topic"] == topic and one.outcome != FAIL and _selects(one, log, at):
            return
    text = f"{log.name} position {position} was withdrawn, but no client asked for that"
    verdict.violate("I4", text, (line, None))


def _selects(one: Operation, log: PartitionLog, at: int) -> bool:
    if "id" in one.args:
        return bool(hash(one.args["id"]) == log.events.id[at])
    return bool(one.args["start"] <= log.events.fired_due[at] < one.args["end"])


def _check_unstarted(
    case: Case, log: PartitionLog, rows: Rows, record: tuple[int, int], verdict: Verdict
) -> None:
    """Check that handlers got an event only under a lease that a new leader or a reset has lost."""
    (line, withdrawn_ms) = record
    slack_ms = case.tables.slack_ms()
    epochs = case.tables.epochs.where(case.tables.epochs["log"] == log.number)
    for i in range(len(rows)):
        resets = log.parts.begun.where(log.parts.begun["group"] == rows["group"][i])
        losses = (one["ts"][one["line"] < line].max(initial=NONE) for one in (epochs, resets))
        is_earlier = rows["wall"][i] <= withdrawn_ms + slack_ms
        if not (is_earlier and rows["sent_ms"][i] - slack_ms <= max(losses)):
            text = f"{log.name} position {rows['position'][i]} was withdrawn, but a handler got it"
            verdict.violate("I4", text, place(rows, i), (line, None))


def _check_answer(case: Case, one: Operation, verdict: Verdict) -> None:
    """Check that an answer is true, and that no handler gets an event after "cancelled"."""
    outcome = one.ret["outcome"]
    logs = case.logs_of(one.args["topic"])
    found = [(log, at) for log in logs for at in log.records_of(hash(one.args["id"]))]
    if len(found) != 1 or any(log.first_offset for log in logs):
        return
    [(log, at)] = found
    verdict.judge("I4", f"withdrawals answered {outcome}", 1)
    position = int(log.events.position[at])
    delivered = case.tables.delivered
    settled = log.parts.settled.where(log.parts.settled["reason"] == REASONS["withdrawn"])
    is_true = True
    if outcome == "partly_cancelled":
        is_true = bool(((settled["start"] <= position) & (position < settled["stop"])).any())
    elif outcome == "cancelled" and log.events.cancelled_line[at] == NEVER:
        own = (delivered["log"] == log.number) & (delivered["position"] == position)
        is_true = position in case.tables.withdrawn.get(log.number, {})
        is_true &= not (own & (delivered["t"] > one.t_ret)).any()
    if not is_true:
        text = f"{log.name} position {position} was reported as {outcome}, which is not true"
        verdict.violate("I4", text, (one.line, None))
