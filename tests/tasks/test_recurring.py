"""A task's schedule follows the code of the workers that run."""

import pytest
import trio

from chronosdb.tasks import Tasks
from tests.support.secured import secured_broker, token_of

#: The time within which the schedules follow a deploy.
FOLLOWS_S = 30


def worker(db, name="pay", **options):
    async def run():
        pass

    jobs = Tasks("app")
    jobs.task(name=name, **options)(run)
    return jobs.running(db)


async def run_for_a_while(db, **options):
    async with worker(db, **options):
        await trio.sleep(FOLLOWS_S)


async def rules(db):
    return [one.cron async for one in db.schedules.list()]


async def test_a_schedule_goes_with_its_option(db):
    await run_for_a_while(db, cron="@daily")
    await run_for_a_while(db)
    assert await rules(db) == []


async def test_a_schedule_outlasts_a_time_without_workers(db, chronos_broker):
    await run_for_a_while(db, cron="@daily")
    before = await db.schedules.get("app.pay")
    await chronos_broker.advance(hours=1)
    await run_for_a_while(db, cron="@daily")
    assert (await db.schedules.get("app.pay")).generation == before.generation


async def test_a_deploy_after_a_time_without_workers_deletes_it(db, chronos_broker):
    await run_for_a_while(db, cron="@daily")
    await chronos_broker.advance(days=3)
    await run_for_a_while(db)
    assert await rules(db) == []


async def test_a_schedule_is_untouched_while_an_old_worker_has_it(db):
    async with worker(db, cron="@daily"):
        before = await db.schedules.pause("app.pay")
        await run_for_a_while(db)
        assert await db.schedules.get("app.pay") == before


async def test_the_release_that_started_last_decides(db):
    async with worker(db, cron="@daily"):
        await trio.sleep(1)
        async with worker(db, cron="@weekly"):
            before = await db.schedules.get("app.pay")
            await trio.sleep(FOLLOWS_S)
            assert await db.schedules.get("app.pay") == before


async def test_a_rollback_restores_the_rule_without_a_restart(db):
    async with worker(db, cron="@daily"):
        before = await rules(db)
        await trio.sleep(1)
        await run_for_a_while(db, cron="@weekly")
        await trio.sleep(FOLLOWS_S)
        assert await rules(db) == before


@pytest.mark.long
async def test_a_rollback_deletes_a_schedule_that_was_added(db):
    async with worker(db):
        await run_for_a_while(db, cron="@daily")
        await trio.sleep(300)
        assert await rules(db) == []


async def test_a_schedule_keeps_what_an_operator_has_set(db):
    async with worker(db, cron="@daily"):
        before = await db.schedules.put("app.pay", "app.pay", json={}, cron="@daily", jitter=60)
        await trio.sleep(FOLLOWS_S)
        assert await db.schedules.get("app.pay") == before


async def test_a_schedule_that_nobody_has_announced_is_reported_and_kept(db, caplog):
    await run_for_a_while(db, cron="@daily")
    await run_for_a_while(db)
    await db.schedules.put("app.pay", "app.pay", json={}, cron="@daily", meta={"task": "pay"})
    caplog.clear()
    await run_for_a_while(db)
    assert await rules(db)
    assert "chronos schedule delete app.pay" in caplog.text


async def test_a_process_that_lacks_a_task_leaves_its_schedule(db):
    await run_for_a_while(db, cron="@daily")
    await run_for_a_while(db, name="mail")
    assert await rules(db)


async def test_an_application_without_schedules_has_no_further_topic(db):
    await run_for_a_while(db)
    assert [one.name for one in await db.topics()] == ["app.pay"]


async def test_a_worker_that_may_not_announce_runs_without_a_warning(clock, caplog):
    async with secured_broker(clock) as (node, admin):
        await run_for_a_while(admin, cron="@daily")
        token = await token_of(admin, "ann", "consume:app.*", "read:app.*")
        async with node.library(token=token) as db:
            await run_for_a_while(db, cron="@daily")
    assert [one for one in caplog.records if one.name == "chronosdb.worker"] == []


@pytest.mark.long
@pytest.mark.parametrize("ran_s", [0, 3.5, 7, 30])
async def test_a_tests_clock_does_not_stop_for_each_renewal(db, chronos_broker, ran_s):
    async with worker(db, cron="@daily"):
        await trio.sleep(ran_s)
        await chronos_broker.advance(hours=1)
    assert len([one async for one in db.replay("app.__releases__")]) < 50
