"""I6 for keyed groups: an event is sent only after the earlier events of its key are settled."""

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NONE, Rows
from tests.proof.checker.intake_log import STATED
from tests.proof.checker.logs import Incarnation, PartitionLog
from tests.proof.checker.verdict import Verdict, place


def has_mode(case: Case, log: int, group: int, mode: str) -> bool:
    """Return whether a member joined this group of the log's topic in the given mode."""
    topic = case.tables.topics.all[case.tables.log_topic(log)]
    wanted = {"topic": topic, "group": case.tables.groups.all[group], "mode": mode}
    return any(one.ok and wanted.items() <= one.args.items() for one in case.tables.asked("join"))


def check_key_order(case: Case, rows: Rows, verdict: Verdict) -> None:
    """Check one keyed group's deliveries from one partition against its SETTLE records."""
    log = case.logs.get(int(rows["log"][0]))
    if log is None:
        return
    slack_ms = case.tables.slack_ms()
    may_withhold = case.may_withhold()
    for resets, life in enumerate(log.lives.get(int(rows["group"][0]), [])):
        # Deliveries continue from the old cursor while a reset is being written. The first SETTLE
        # record after the reset shows that it has taken effect.
        since_ms = life.settled.ts.min(initial=life.until_ts) if resets else life.ts
        own = rows.where(
            (rows["key"] != NONE)
            & (rows["position"] >= max(life.start, log.first_position))
            & (rows["position"] < log.end_position)
            & (rows["sent_ms"] - slack_ms > since_ms)
            & (rows["sent_ms"] + slack_ms < life.until_ts)
        )
        verdict.judge("I6", "keyed deliveries", len(own))
        for of_key in own.by("key").values():
            _check_key(log, life, of_key, slack_ms, verdict, may_withhold=may_withhold)


def _check_key(
    log: PartitionLog,
    life: Incarnation,
    rows: Rows,
    slack_ms: int,
    verdict: Verdict,
    *,
    may_withhold: bool,
) -> None:
    positions, first, rank = np.unique(rows["position"], return_index=True, return_inverse=True)
    previous = positions[rank - 1]
    at = previous - life.start
    # A snapshot does not tell when its positions were settled.
    is_timed = life.settled.reason[at] != STATED
    ended_ms = life.settled.ts[at]
    if may_withhold:
        ended_ms = np.minimum(ended_ms, log.expiries(previous))
    verdict.violate_rows(
        "I6",
        rows,
        (rank > 0) & is_timed & (ended_ms > rows["sent_ms"] + slack_ms),
        lambda i: (
            f"{log.name} position {rows['position'][i]} was sent before position {previous[i]},"
            " which has the same key, was settled"
        ),
        lambda i: [place(rows, int(first[rank[i] - 1]))],
    )
