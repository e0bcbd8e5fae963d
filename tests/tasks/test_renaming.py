"""A renamed task runs the jobs of its former names, and jobs without a task do not go unnoticed."""

from itertools import pairwise

import pytest
import trio

from chronosdb.client import InvalidArgument, NotFound
from chronosdb.tasks import JobFailed, Tasks
from tests.support.secured import secured_broker, token_of


def release(name, **options):
    async def remind(booking: str = "") -> str:
        if booking == "bad":
            raise ValueError(booking)
        return f"{name} {booking}"

    jobs = Tasks("app")
    return jobs, jobs.task(name=name, **options)(remind)


@pytest.mark.parametrize("mode", ["shared", "keyed"])
async def test_a_job_of_a_former_name_runs_and_its_sender_gets_the_result(db, mode):
    old, task = release("remind", mode=mode)
    async with old.running(db, worker=False):
        job = await task.send("ann")
        async with release("notify", former_names=["remind"], mode="fair")[0].running(db):
            assert await job.result() == "notify ann"


async def test_the_hook_is_called_for_a_job_of_a_former_name(db):
    old, task = release("remind")
    new, renamed = release("notify", former_names=["remind"], max_attempts=1)
    failed = []

    @renamed.on_failure
    async def note(booking: str = "") -> None:
        failed.append(booking)

    async with old.running(db, worker=False), new.running(db):
        with pytest.raises(JobFailed):
            await (await task.send("bad")).result()
        await trio.sleep(1)
    assert failed == ["bad"]


@pytest.mark.parametrize("overlap_s", [0, 150])
@pytest.mark.parametrize("start_s", [1, 39, 57])
async def test_the_schedule_moves_and_sends_each_run_once(db, start_s, overlap_s):
    old, _ = release("remind", cron="* * * * *")
    new, _ = release("notify", cron="* * * * *", former_names=["remind"])

    async def run_old():
        async with old.running(db):
            await trio.sleep(60 + start_s + overlap_s)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_old)
        await trio.sleep(60 + start_s)
        async with new.running(db):
            await trio.sleep(overlap_s + 180)
    runs = [
        one.schedule_ts
        for name in ("remind", "notify")
        async for one in db.replay(f"app.{name}", by="fired")
    ]
    assert {later - run for run, later in pairwise(runs)} == {60_000}
    assert [one.name async for one in db.schedules.list()] == ["app.notify"]


async def test_a_paused_schedule_stays_paused_under_its_new_name_and_rule(db):
    async with release("remind", cron="* * * * *")[0].running(db):
        await db.schedules.pause("app.remind")
    for cron in ("* * * * *", "*/2 * * * *"):
        async with release("notify", cron=cron, former_names=["remind"])[0].running(db):
            await trio.sleep(130)
    assert [(one.name, one.paused) async for one in db.schedules.list()] == [("app.notify", True)]
    assert not [one async for one in db.replay("app.notify")]


@pytest.fixture
async def renamed(db):
    """A renamed task. Under its old name, the job "due" has run, and "later" waits."""
    old, task = release("remind")
    async with old.running(db):
        await (await task.using(message_id="due").send("ann")).result()
        await task.using(message_id="later", after="1h").send("bob")
    new, task = release("notify", former_names=["remind"])
    async with new.running(db):
        yield task


async def test_a_job_of_a_former_name_is_found_and_cancelled_by_its_id(renamed):
    assert await renamed.job("due").result() == "remind ann"
    assert await renamed.job("later").cancel()
    with pytest.raises(NotFound, match="has no job"):
        await renamed.job("other").status()


async def test_a_send_repeats_no_job_of_a_former_name(renamed):
    job = await renamed.using(message_id="due").send("ann")
    assert job.duplicate
    assert await job.result() == "remind ann"


async def test_a_send_replaces_a_job_of_a_former_name(renamed):
    await (first := renamed.job("later")).status()
    job = await renamed.using(message_id="later", replace=True).send("eve")
    assert await job.result() == "notify eve"
    assert (await first.status()).state == "cancelled"


async def test_an_id_moves_to_the_new_name_once_its_job_has_ended(renamed):
    job = await renamed.using(message_id="due", replace=True).send("eve")
    assert job.topic == "app.notify"
    assert await renamed.job("due").result() == "notify eve"


@pytest.mark.parametrize(("after", "is_named"), [(None, True), ("30d", True), ("never", False)])
async def test_a_worker_names_the_jobs_that_it_has_no_task_for(db, caplog, after, is_named):
    old, task = release("remind")
    async with old.running(db, worker=False):
        if is_named:
            await task.using(after=after).send()
    async with release("notify")[0].running(db):
        await trio.sleep(1)
    assert ("former_names=['remind']" in caplog.text) is is_named


async def test_a_sender_creates_no_topic_for_a_former_name(db):
    async with release("notify", former_names=["remind"])[0].running(db, worker=False):
        assert [one.name for one in await db.topics()] == ["app.notify"]


@pytest.mark.parametrize("options", [{"name": "remind"}, {"former_names": "notify"}])
def test_a_name_belongs_to_one_task(options):
    async def other() -> None: ...

    with pytest.raises(InvalidArgument, match="is taken"):
        release("notify", former_names=["remind"])[0].task(**options)(other)


async def test_a_suspended_task_fails_the_probe_and_shows_in_the_status(clock):
    jobs, _ = release("remind")
    async with secured_broker(clock) as (node, admin):
        await admin.create_topic("app.remind")
        token = await token_of(admin, "ann", "consume:app.remind")
        async with node.library(token=token) as db, jobs.running(db):
            assert jobs.status().healthy
            await admin.auth.revoke("ann", "consume:app.remind")
            await admin.publish("app.remind", json={}, after="10s")
            await trio.sleep(45)
            assert not jobs.status().healthy
            assert [one.kind for one in (await admin.cluster.status()).problems] == [
                "group_unserved"
            ]
            await admin.auth.grant("ann", "consume:app.remind")
            await trio.sleep(45)
            assert jobs.status().healthy
            assert not (await admin.cluster.status()).problems
    assert not jobs.status().ready
