"""Each rule on the jobs of typed tasks rejects a bad history, and accepts its good neighbour."""

import pytest

from tests.handlers.history import History, Span
from tests.handlers.job_log import GONE, JobLog, Request, Send, Sight, Start
from tests.handlers.programs import Program
from tests.handlers.rules import jobs, judge

RETURNS = Start(1, 0, 1, 2, 3, "r")
RAISES = Start(1, 0, 1, 2, 3)
HOOK = 1, 5
RERUN = Request("rerun", "a", 20, 21)


def seen(at_s, state, result=None):
    return Sight(1, at_s, at_s + 0.1, state, result)


def awaited(at_s, state, result=None):
    return Sight(1, 1, at_s, state, result, is_wait=True)


def ended(at_s, state, result=None):
    return awaited(at_s, state, result), seen(at_s + 1, state, result)


def broken(*facts, outages=(), spans=(), **listed):
    """Judge job 1, which was sent under the id "a" at 0 s, in a topic with 60 s of retention."""

    def of(kind):
        return [one for one in facts if isinstance(one, kind)]

    sends = {one.number: one for one in (Send(1, "a", "", 0, 1, "stored"), *of(Send))}
    log = JobLog(sends, of(Start), of(Sight), of(Request), of(tuple), listed)
    program = Program([], queue="tasks", settings={"retention_ms": 60_000})
    findings = judge(program, History(jobs=log, outages=list(outages), spans=list(spans)))
    return {one.rule for one in findings if one.text.startswith("job 1 ")}


SUCCESS = RETURNS, *ended(3, "succeeded", "r")
FAILURE = RAISES, HOOK, *ended(3, "failed")
CANCEL = Request("cancel", 1, 2, 2.5, has_acted=True)


def rerun(offset=0, attempt=2):
    return *FAILURE, Start(1, offset, attempt, 22, 23, "s"), seen(24, "succeeded", "s")


def other(reuse, at_s, outcome="stored"):
    return Send(2, "a", reuse, at_s, at_s + 0.1, outcome)


def late_start(at_s):
    return Start(1, 0, 1, at_s, at_s + 1, "r"), *ended(at_s + 1, "succeeded", "r")


#: Each has a rule, a history that breaks it, and a similar one that breaks none.
CASES = [
    (
        "endings_stay",
        (*SUCCESS, Start(1, 0, 2, 2, 8, "s"), seen(9, "succeeded", "s")),
        (*SUCCESS, Start(1, 0, 2, 2, 8, "s"), seen(9, "succeeded", "r")),
    ),
    ("endings_stay", rerun(), (*rerun(), RERUN)),
    (
        "endings_have_causes",
        (RAISES, *ended(3, "succeeded", "r")),
        SUCCESS,
    ),
    (
        "endings_have_causes",
        (Request("cancel", 2, 2, 2.5), *ended(3, "cancelled")),
        (CANCEL, *ended(3, "cancelled")),
    ),
    ("cancels_end_jobs", (CANCEL, *late_start(3)), (CANCEL, *late_start(2))),
    ("cancels_end_jobs", (CANCEL, *FAILURE), (Request("cancel", 1, 2, 2.5), *FAILURE)),
    (
        "replaces_reach_waiting_jobs",
        (other("replace", 5), *late_start(9)),
        (other("replace", 5), *late_start(4.9)),
    ),
    ("jobs_are_kept", (*SUCCESS, seen(62, GONE)), (*SUCCESS, seen(64, GONE))),
    ("jobs_are_kept", (*SUCCESS, other("", 62)), (*SUCCESS, other("", 64))),
    ("reruns_continue_jobs", (*rerun(offset=1), RERUN), (*rerun(), RERUN)),
    ("reruns_continue_jobs", (*rerun(attempt=1), RERUN), (*rerun(), RERUN)),
    (
        "later_sends_supersede",
        (*rerun(), RERUN, other("", 9)),
        (*FAILURE, RERUN, other("", 9), seen(24, "retried")),
    ),
    ("jobs_end", (seen(100, "waiting"),), SUCCESS),
    (
        "jobs_end",
        (RETURNS, seen(6, "running"), *ended(9, "succeeded", "r")),
        (RETURNS, seen(4, "running"), *ended(9, "succeeded", "r")),
    ),
    (
        "waiters_learn_of_endings",
        (RETURNS, seen(4, "succeeded", "r"), awaited(30, "succeeded", "r")),
        (RETURNS, seen(4, "succeeded", "r"), awaited(10, "succeeded", "r")),
    ),
    ("hooks_see_open_failures", (RAISES, *ended(3, "failed")), FAILURE),
    ("hooks_see_open_failures", (*rerun(), RERUN, (1, 30)), (*rerun(), RERUN, (1, 19))),
    (
        "spent_ids_are_free",
        (*FAILURE, other("", 9, "conflict")),
        (*SUCCESS, other("", 9, "conflict")),
    ),
]


@pytest.mark.parametrize(("rule", "bad", "good"), CASES)
def test_a_rule_tells_a_bad_history_from_a_good_one(rule, bad, good):
    assert broken(*bad) == {rule}
    assert broken(*good) == set()


@pytest.mark.parametrize(
    ("facts", "name", "good", "bad"),
    [
        (SUCCESS, "replay", [1], [1, 1]),
        (SUCCESS, "failed", [], [1]),
        (SUCCESS, "receipts", [1], [1, 1]),
        (FAILURE, "receipts", [], [1]),
        (FAILURE, "dead letters", [1], []),
    ],
)
def test_a_list_has_a_job_once_and_only_in_its_state(facts, name, good, bad):
    assert broken(*facts, **{name: bad}) == {"lists_have_jobs_once"}
    assert broken(*facts, **{name: good}) == set()


def test_only_an_outage_that_begins_near_an_ending_excuses_its_waiter():
    facts = RETURNS, seen(40, "succeeded", "r"), awaited(70, "succeeded", "r")
    assert broken(*facts, outages=[[0, 41, 65]]) == set()
    assert broken(*facts, outages=[[0, 10, 65]]) == {"waiters_learn_of_endings"}


@pytest.mark.parametrize(("has_effects", "rules"), [(True, set()), (False, {"jobs_end"})])
def test_a_full_disk_excuses_only_a_commit_that_publishes(has_effects, rules):
    start = Start(1, 0, 1, 2, 3, "r", has_effects)
    facts = start, seen(6, "running"), *ended(9, "succeeded", "r")
    assert broken(*facts, spans=[Span("fill_disk", (), 1, 8)]) == rules


def test_every_rule_has_a_bad_history():
    tested = {rule for rule, *_ in CASES} | {"lists_have_jobs_once"}
    assert {rule.__name__ for rule in jobs.RULES} == tested
