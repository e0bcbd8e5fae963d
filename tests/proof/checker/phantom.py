"""I2: only published events are stored or delivered, and their content is unchanged."""

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NONE, Int64s, Rows, mixed
from tests.proof.checker.logs import PartitionLog
from tests.proof.checker.tables import FAIL, topics_of
from tests.proof.checker.verdict import Verdict


def check_phantoms(case: Case, verdict: Verdict) -> None:
    """Compare the logs with the publishes, and deliveries and replays with the logs."""
    table = case.tables.published
    published = table.where(table["outcome"] != FAIL)
    for rows, what in (
        (case.tables.stored.all(), "stored events"),
        (case.tables.carried.all(), "carried events"),
    ):
        _check_stored(case, rows, published, verdict, what)
    for rows, what in (
        (case.tables.delivered.all(), "deliveries"),
        (case.tables.replayed.all(), "replayed"),
    ):
        for number, some in rows.by("log").items():
            log = case.logs.get(number)
            if log is not None:
                _check_logged(log, some, verdict, what)
            elif not case.is_dead_letters(number):
                _check_unlogged(case, some, published, verdict, what)


def _check_stored(case: Case, stored: Rows, published: Rows, verdict: Verdict, what: str) -> None:
    topics = topics_of(stored["log"])
    letters = stored["letter"] != 0
    # Match dead letters and schedule occurrences by content, because the node generates their ids.
    put = [hash(one.args["content"]) for one in case.tables.asked("put_schedule")]
    contents = np.concatenate([published["content"], np.array(put, dtype=np.int64)])
    known = np.isin(stored["content"], contents) & letters
    keys = mixed(topics, stored["id"], stored["content"])
    free = (published["due"] == NONE) | (published["relative"] != 0)
    known |= np.isin(keys, _keys(published.where(free)))
    fixed = published.where(~free)
    times = mixed(keys, stored["due"], stored["expires"])
    known |= np.isin(times, mixed(_keys(fixed), fixed["due"], fixed["expires"]))
    verdict.judge("I2", what, len(stored))
    verdict.violate_rows(
        "I2",
        stored,
        ~known,
        lambda i: f"{case.at(stored, i)} offset {stored['offset'][i]} was never published",
    )


def _keys(published: Rows) -> Int64s:
    return mixed(published["topic"], published["id"], published["content"])


def _check_logged(log: PartitionLog, rows: Rows, verdict: Verdict, what: str) -> None:
    verdict.judge("I2", what, len(rows))
    held = log.events.holds(rows["offset"])
    gone = rows["offset"] < log.first_offset
    verdict.violate_rows(
        "I2",
        rows,
        ~held & ~gone,
        lambda i: f"{log.name} offset {rows['offset'][i]} reached a client but is not in the log",
    )
    rows = rows.where(held)
    at = log.events.at(rows["offset"])
    differs = (log.events.id[at] != rows["id"]) | (log.events.content[at] != rows["content"])
    if what == "deliveries":
        # A delivery has the due time at firing, whereas a replay may have the original one.
        due = log.events.fired_due[at]
        differs |= (due != NONE) & (due != rows["due"])
    verdict.violate_rows(
        "I2",
        rows,
        differs,
        lambda i: f"{log.name} offset {rows['offset'][i]} differs from the stored event",
        lambda i: [log.events.place(int(at[i]))],
    )


def _check_unlogged(case: Case, rows: Rows, published: Rows, verdict: Verdict, what: str) -> None:
    """Check that each event matches a publish by id and content, when no log was dumped."""
    topics = topics_of(rows["log"])
    verdict.judge("I2", what, len(rows))
    same = np.isin(mixed(topics, rows["id"], rows["content"]), _keys(published))
    verdict.violate_rows(
        "I2",
        rows,
        ~same,
        lambda i: f"{case.at(rows, i)} offset {rows['offset'][i]} was never published",
    )
