"""Compares what every handle, waiter, listing and count says of the jobs with the model."""

import json
from collections import Counter

from chronosdb.client import NotFound
from chronosdb.tasks import JobFailed, JobTimeout
from tests.spec.audit import expect
from tests.spec.job_worker import GROUP, TOPIC

GONE = "unknown", None


async def status_of(handle):
    try:
        status = await handle.status()
    except NotFound:
        return GONE
    return status.state, status.result


async def ending_of(handle, timeout_s=None):
    """Wait for a job, and return its state and result, or None if it goes on."""
    try:
        return "succeeded", await handle.result(timeout_s)
    except JobFailed as failure:
        return failure.state, None
    except JobTimeout:
        return None


async def handle(model, job, own):
    """Check a job through one of its handles."""
    gone = {GONE} if model.may_be_gone(job) else set()
    known = job.state, job.result
    expect(f"status of a job that is {job.state}", await status_of(own), {known} | gone)
    ending = known if job.has_ended else None
    expect(f"result of a job that is {job.state}", await ending_of(own, 0.2), {ending} | gone)


async def listings(world, model):
    """Check that every list and count has each job once."""
    db = world.db
    for state in ("running", "retrying", "failed"):
        listed = [one.event async for one in db.group_events(TOPIC, GROUP, status=state)]
        _expect_once(f"{state} jobs", listed, model, model.in_state(state))
    letters = [one async for one in db.dlq.list(TOPIC)]
    own = [one for one in letters if one.group == GROUP]
    _expect_once("dead letters of jobs", own, model, model.in_state("failed"))
    others = [argument_in(one) for one in letters if one.group != GROUP]
    expect("dead letters of sends", sorted(others), sorted(model.undelivered))
    fired = [job for job in model.jobs if job.has_fired]
    _expect_once(
        "replay of jobs", [one async for one in db.replay(TOPIC, by="fired")], model, fired
    )
    table = await world.api().get(f"/topics/{TOPIC}/tasks", since=0)
    if table["more"]:  # It covers a shorter period.
        return
    counts = sum((Counter(row["statuses"]) for row in table["tasks"]), Counter())
    _expect_count("count of jobs", counts.total(), model, fired)
    for state in ("succeeded", "failed"):
        _expect_count(f"count of {state} jobs", counts[state], model, model.in_state(state))


def argument_in(event):
    return json.loads(event.payload)["argument"]


def expect_between(subject, found, least, most):
    """Check that a list has all numbers of `least`, and only those of `most`, each as often."""
    allowed = (Counter(found) & Counter(most)) | Counter(least)
    expect(subject, sorted(found), sorted(allowed.elements()))


def _expect_once(subject, events, model, jobs):
    kept = [job.number for job in jobs if not model.may_be_gone(job)]
    expect_between(subject, [*map(argument_in, events)], kept, [job.number for job in jobs])


def _expect_count(subject, count, model, jobs):
    kept = sum(not model.may_be_gone(job) for job in jobs)
    expect(subject, count, range(kept, len(jobs) + 1))
