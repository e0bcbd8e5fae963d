"""A renamed task runs the jobs of its former names, and jobs without a task do not go unnoticed."""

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


async def test_the_schedule_moves_to_the_new_name(db):
    async with release("remind", cron="0 3 * * *")[0].running(db):
        pass
    async with release("notify", cron="0 3 * * *", former_names=["remind"])[0].running(db):
        await trio.sleep(60)
    assert (await db.schedules.get("app.notify")).topic == "app.notify"
    with pytest.raises(NotFound):
        await db.schedules.get("app.remind")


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
