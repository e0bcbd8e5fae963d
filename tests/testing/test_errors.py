"""A test can wait for all topics, and fail with a task's exception."""

import asyncio
import subprocess
import sys
import time

import pytest

from chronosdb.client import Reject
from chronosdb.tasks import JobFailed, Tasks, transaction
from chronosdb.testing import raise_errors
from tests.testing.marks import needs_time_machine_3


async def run_failing(db, error):
    jobs = Tasks("app")

    @jobs.task(backoff="1h")
    def fail():
        raise error

    async with jobs.running(db):
        with pytest.raises(JobFailed):
            await (await fail.send()).result(timeout=10)


async def test_a_tasks_exception_is_raised_at_the_end_of_the_block(chronos_broker):
    async with chronos_broker.connect() as db:
        with pytest.raises(KeyError, match="raised by fail for event"), raise_errors():
            await run_failing(db, KeyError("cents"))


async def test_a_rejection_is_no_error(chronos_broker):
    async with chronos_broker.connect() as db:
        with raise_errors():
            await run_failing(db, Reject())
        assert len([one async for one in db.dlq.list("app.fail")]) == 1


@pytest.mark.long
@needs_time_machine_3
@pytest.mark.parametrize("wait_for", ["*", ["app.first", "app.second"]])
def test_advance_waits_for_several_topics(chronos_node, wait_for):
    jobs = Tasks("app")
    times = []

    @jobs.task
    async def first():
        await asyncio.sleep(0.05)
        second.using(after="1h").send_in(transaction())

    @jobs.task
    async def second():
        times.append(time.time())

    async def scenario():
        async with jobs.running():
            times.append(time.time())
            await first.using(after="1d").send()
            await asyncio.to_thread(chronos_node.advance, days=3, wait_for=wait_for)

    asyncio.run(scenario())
    assert round((times[1] - times[0]) / 3600) == 25


MARKED = """
import asyncio, pytest
from chronosdb.tasks import Tasks
jobs = Tasks("app")
@jobs.task
async def fail():
    raise KeyError("cents")
async def scenario(node):
    async with jobs.running():
        await fail.send()
        await asyncio.to_thread(node.wait_until_handled)
@pytest.mark.chronos_raise_errors
def test_marked(chronos_node):
    asyncio.run(scenario(chronos_node))
def test_plain(chronos_node):
    asyncio.run(scenario(chronos_node))
def test_broker_on_asyncio():
    from chronosdb.testing.pytest_plugin import chronos_broker
    asyncio.run(anext(chronos_broker.__wrapped__()))
"""


@pytest.mark.long
def test_the_marker_fails_only_its_test_and_the_broker_asks_for_trio(tmp_path):
    (tmp_path / "test_it.py").write_text(MARKED)
    command = [sys.executable, "-m", "pytest", "-q", "--strict-markers", "-pno:schemathesis"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "FAILED test_it.py::test_marked - KeyError" in done.stdout
    assert "use the fixture chronos_node" in done.stdout
    assert "2 failed, 1 passed" in done.stdout
