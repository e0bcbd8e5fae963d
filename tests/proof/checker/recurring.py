"""Recurring schedules: each occurrence matches a schedule (I2), and none is skipped (I4)."""

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NEVER, Mask, Rows
from tests.proof.checker.tables import FAIL
from tests.proof.checker.verdict import Verdict, place


def check_recurring(case: Case, verdict: Verdict) -> None:
    """Compare the stored occurrences with the schedules that clients created."""
    occurred = case.tables.occurred.all()
    intervals = _intervals(case)
    verdict.judge("I2", "occurrences", len(occurred))
    stated = np.array([key in intervals for key in _keys(occurred)], dtype=np.bool_)
    wrong = ~stated | (occurred["due"] != occurred["occurrence"])
    verdict.violate_rows(
        "I2",
        occurred,
        wrong,
        lambda i: f"{case.at(occurred, i)} offset {occurred['offset'][i]} matches no schedule",
    )
    cut = {case.tables.log_topic(log.number) for log in case.logs.values() if log.first_offset}
    rows = occurred.where(~np.isin(case.topics(occurred), list(cut)) & ~wrong)
    for series in rows.by("series").values():
        key = next(iter(_keys(series)))
        every_ms = intervals[key]
        in_time = series.where(np.argsort(series["occurrence"]))
        if case.first_step_back_ms() != NEVER:
            # A rewound schedule also runs before the time at which it was put, until it is changed.
            in_time = in_time.where(in_time["occurrence"] > _put_ms(case, key))
        _check_complete(in_time.where(_not_withdrawn(case, in_time)), every_ms, verdict)


def _intervals(case: Case) -> dict[tuple[int, int], int]:
    """Return the interval of each schedule that may exist, by name and content."""
    return {
        (hash(one.args["name"]), hash(one.args["content"])): one.args["every_ms"]
        for one in case.tables.asked("put_schedule")
        if one.outcome != FAIL
    }


def _put_ms(case: Case, key: tuple[int, int]) -> int:
    """Return the latest time that a node's clock may have shown when a schedule was put."""
    puts = case.tables.asked("put_schedule")
    put = next(one for one in puts if (hash(one.args["name"]), hash(one.args["content"])) == key)
    times_ms = [put.call.wall_ms, put.wall_ret if put.ok else NEVER]
    steps = case.tables.seen("clock")
    times_ms += [one.wall_ms for one in steps if put.call.t_ns <= one.t_ns <= put.t_ret]
    ahead_ms: int = max([0, *(one.seen.get("offset_ms", 0) for one in steps)])
    return min(NEVER, max(times_ms) + ahead_ms)


def _keys(rows: Rows) -> list[tuple[int, int]]:
    return list(zip(rows["name"].tolist(), rows["content"].tolist(), strict=True))


def _not_withdrawn(case: Case, series: Rows) -> Mask:
    """Mark the occurrences up to the last one that was not cancelled.

    Replacing or pausing a schedule cancels its future occurrences. Those may have gaps, because
    nothing is published to a partition while it has no leader.
    """
    kept = np.zeros(len(series), dtype=np.bool_)
    for i, (number, offset) in enumerate(
        zip(series["log"].tolist(), series["offset"].tolist(), strict=True)
    ):
        events = case.logs[number].events
        kept[i] = events.cancelled_line[offset - events.base] == NEVER
    return np.asarray(np.arange(len(series)) <= np.flatnonzero(kept).max(initial=-1))


def _check_complete(series: Rows, every_ms: int, verdict: Verdict) -> None:
    """Check that a series has no gap between its first and last occurrence."""
    occurrences = series["occurrence"]
    verdict.judge("I4", "intervals of schedules", max(0, len(series) - 1))
    for i in np.flatnonzero(np.diff(occurrences) > every_ms).tolist():
        verdict.violate(
            "I4",
            f"a schedule with an interval of {every_ms} ms skips from {occurrences[i]} to "
            f"{occurrences[i + 1]}",
            place(series, i),
            place(series, i + 1),
        )
