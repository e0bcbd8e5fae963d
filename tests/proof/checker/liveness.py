"""I16: every call returns, and publishing resumes soon after faults end. I17: clock steps."""

from typing import Final

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NEVER
from tests.proof.checker.logs import PartitionLog
from tests.proof.checker.tables import OK
from tests.proof.checker.verdict import Verdict

_MS: Final = 1_000_000


def check_liveness(case: Case, verdict: Verdict) -> None:
    """Check that every call returned and that a publish succeeded after each recovery."""
    table = case.tables.published
    verdict.judge("I16", "calls returned", len(table) + len(case.tables.acked))
    for one in case.tables.stuck:
        verdict.violate("I16", f"{one.call.f} of {one.call.proc} never returned", (one.line, None))
    for observation in case.tables.seen("healed"):
        until = observation.t_ns + observation.seen["bound_ms"] * _MS
        tried = (table["t_call"] >= observation.t_ns) & (table["t_call"] < until)
        done = (
            (table["outcome"] == OK)
            & (table["t_ret"] >= observation.t_ns)
            & (table["t_ret"] <= until)
        )
        # Skip the check if the history ends before the deadline or has no publish attempt.
        if done.any() or (tried.any() and until <= case.tables.end_t_ns):
            verdict.judge("I16", "healings", 1)
            if not done.any():
                verdict.violate(
                    "I16",
                    f"no publish succeeded within {observation.seen['bound_ms']} ms of healing",
                    (observation.line, None),
                )


def check_clock(case: Case, verdict: Verdict) -> None:
    """Check that a backward clock step neither repeats a firing nor makes log time decrease."""
    since_ms = case.first_step_back_ms()
    if since_ms == NEVER:
        return
    verdict.judge("I17", "clock steps", len(case.tables.seen("clock")))
    for log in case.logs.values():
        _check_log_time(log, since_ms, verdict)


def _check_log_time(log: PartitionLog, since_ms: int, verdict: Verdict) -> None:
    fired = log.parts.fired
    later = fired["ts"] >= since_ms
    again = np.ones(len(fired), dtype=np.bool_)
    again[np.unique(fired["offset"], return_index=True)[1]] = False
    verdict.judge("I17", "firings", int(later.sum()))
    verdict.violate_rows(
        "I17",
        fired,
        again & later,
        lambda i: f"{log.name} offset {fired['offset'][i]} fired again after a backward clock step",
    )
    back = fired["ts"] < np.maximum.accumulate(fired["ts"]) if len(fired) else again
    verdict.violate_rows(
        "I17",
        fired,
        back,
        lambda i: f"{log.name} position {fired['position'][i]}: the fire time decreased",
    )
