"""`chronos get` shows and awaits a job's status, and `group events` lists by it."""

import pytest

from chronosdb.client.cli.exits import Exit
from chronosdb.client.sync import connect


@pytest.fixture
def db(chronos, broker):
    chronos("topic list")
    with connect(broker._node.address) as db:
        yield db


@pytest.fixture
def job(db):
    """The running job "a"."""
    db.publish("orders", b"", message_id="a", meta={"task": "mail"})
    with db.consume("orders", group="g", mode="shared") as events:
        yield events.receive(10)


def test_a_wait_shows_the_result_as_text(chronos, job):
    job.report("succeeded", result="\x9b2J")
    lines = chronos("get orders a --wait").lines
    assert lines[-2:] == ["  status     succeeded", '  result     "\\x9b2J"']


def test_json_has_the_whole_result_as_a_value(chronos, job):
    job.report("succeeded", result=["x" * 5000])
    [story] = chronos("get orders a --json --group g --wait 1m").json
    assert story["groups"][0]["status"] == "succeeded"
    assert story["groups"][0]["result"] == ["x" * 5000]


@pytest.mark.parametrize("ending", ["failed", "ignored"])
def test_another_ending_has_its_exit_code(chronos, job, ending):
    job.report(ending)
    assert f"status {ending}" in chronos("get orders a --wait", code=Exit.NOT_SUCCEEDED).err


@pytest.mark.long
def test_a_wait_that_runs_out_shows_the_progress(chronos, job):
    job.progress({"rows": 5})
    printed = chronos("get orders a --wait 600ms", code=Exit.NOT_ENDED)
    assert printed.lines[-2:] == ["  status     running", '  progress   {"rows":5}']


def test_a_wait_for_an_unknown_event_fails(chronos):
    chronos("get orders absent --wait", code=Exit.NOT_FOUND)


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ("--status failed --status lost", 1),
        ("--status running", 0),
        ("--status failed --task x", 0),
    ],
)
def test_jobs_are_listed_by_status_and_name(chronos, db, job, options, count):
    job.report("failed", "no\x1b")
    db.wait("orders", "a")
    lines = chronos(f"group events orders g {options}").lines
    assert lines == ["a  failed; last failure: no\\x1b  mail  "][:count]
