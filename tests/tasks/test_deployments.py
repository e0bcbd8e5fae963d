"""The code owns a task's policy, an operator can override it, and versions can run side by side."""

import re
import shlex
import threading

import pytest
import trio

from chronosdb.client import AuthError, Conflict, InvalidArgument, NotFound
from chronosdb.node.configuration.config import Config
from chronosdb.tasks import JobFailed, Tasks
from tests.support.in_process import broker
from tests.support.secured import secured_broker, token_of
from tests.tidy.commands import problem


def version(function=None, **options):
    async def pay(cents: int = 1) -> int:
        return cents

    jobs = Tasks("app")
    return jobs, jobs.task(name="pay", **options)(function or pay)


async def start(db, *, worker=True, **options):
    async with version(**options)[0].running(db, worker=worker):
        pass


async def attempts_of_a_failure(db, **options):
    runs = []

    async def fail():
        runs.append(1)
        raise OSError

    jobs, task = version(fail, **options)
    async with jobs.running(db):
        with pytest.raises(JobFailed):
            await (await task.send()).result()
    return len(runs)


async def test_a_task_runs_on_nodes_whose_dedup_window_exceeds_a_week(clock):
    month_ms = 30 * 86_400_000
    jobs, pay = version()
    async with (
        broker(clock, dedup_window_ms=month_ms, retention_ms=month_ms) as node,
        node.library() as db,
        jobs.running(db),
    ):
        assert await (await pay.send(3)).result() == 3


async def test_an_edited_policy_takes_effect(db):
    await start(db, max_attempts=2)
    assert await attempts_of_a_failure(db, max_attempts=3) == 3
    assert await attempts_of_a_failure(db) == 20


async def test_an_operators_setting_outlasts_a_restart(db):
    await start(db, max_attempts=2)
    await db.update_group("app.pay", "tasks", max_attempts=1)
    assert await attempts_of_a_failure(db, max_attempts=3) == 1


async def test_an_old_sender_does_not_undo_a_policy(db):
    await start(db, max_attempts=7, cron="0 3 * * *")
    await start(db, worker=False, max_attempts=2, cron="0 2 * * *")
    assert (await db.topic("app.pay")).settings["max_attempts"] == 7
    assert (await db.schedules.get("app.pay")).cron == "0 3 * * *"


async def test_a_rate_goes_with_its_option(db):
    await start(db, rate=2)
    assert (await db.group("app.pay", "tasks")).controls.rate == 2
    await start(db)
    assert (await db.group("app.pay", "tasks")).controls.rate is None


async def test_a_rate_of_none_lifts_the_rate(db):
    await start(db, rate=2)
    await start(db, rate=None)
    assert (await db.group("app.pay", "tasks")).controls.rate is None


async def test_a_cron_of_none_makes_no_schedule(db):
    await start(db, cron=None, tz="Europe/Berlin")
    with pytest.raises(NotFound):
        await db.schedules.get("app.pay")


async def test_a_changed_mode_names_the_remedy(db):
    await start(db)
    with pytest.raises(Conflict, match="give it a new name="):
        await start(db, mode="keyed")


async def test_a_schedule_sends_jobs_and_keeps_its_pause(db, chronos_broker):
    runs = []

    async def report():
        runs.append(1)

    async with version(report, cron="@hourly")[0].running(db):
        await chronos_broker.advance(hours=2, minutes=1)
    await db.schedules.pause("app.pay")
    await start(db, cron="@daily")
    assert runs == [1, 1]
    assert (await db.schedules.get("app.pay")).paused


async def test_a_schedule_makes_up_for_its_latest_run_only(db):
    await start(db, cron="@hourly")
    assert (await db.schedules.get("app.pay")).catch_up == "latest"


@pytest.mark.parametrize(("given", "stored"), [("all", "all"), (7200, 7200), ("2h", 7200)])
async def test_a_stored_catch_up_changes_only_if_the_code_names_one(db, given, stored):
    await start(db, cron="@hourly")
    await start(db, cron="@hourly", catch_up=given)
    first = await db.schedules.get("app.pay")
    await start(db, cron="@hourly", catch_up=given)
    await start(db, cron="@hourly")
    assert first.catch_up == stored
    assert (await db.schedules.get("app.pay")).generation == first.generation


async def newer(cents: int = 1, tip: int = 10) -> int:
    return cents + tip


async def test_a_waiting_job_gets_a_new_parameters_default(db):
    old, pay = version()
    async with old.running(db, worker=False):
        job = await pay.send(5)
        async with version(newer)[0].running(db):
            assert await job.result() == 15


async def test_a_result_of_an_earlier_type_keeps_its_status(db):
    async def as_text(cents: int = 1) -> str:
        return str(cents)

    old, pay = version()
    async with old.running(db):
        await (await pay.using(message_id="a").send(5)).result()
    new, pay = version(as_text)
    async with new.running(db):
        assert (await pay.job("a").status()).state == "succeeded"
        with pytest.raises(ValueError, match="does not fit its type"):
            await pay.job("a").result()


async def test_an_old_worker_leaves_a_new_argument_to_a_new_one(db):
    new, pay = version(newer, max_attempts=1)
    async with new.running(db, worker=False):
        async with version(max_attempts=1)[0].running(db):
            job = await pay.send(5, tip=1)
            await trio.sleep(60)
        async with new.running(db):
            assert await job.result() == 6


@pytest.mark.long
async def test_an_argument_that_no_worker_knows_fails_in_the_end(db):
    jobs, pay = version()
    async with jobs.running(db):
        await db.publish("app.pay", json={"cent": 1}, message_id="a")
        with pytest.raises(JobFailed, match="no parameter 'cent'"):
            await pay.job("a").result(timeout="2h")


async def test_a_worker_runs_only_the_chosen_tasks_within_its_limit(jobs, db):
    running = []
    most = []

    async def work():
        running.append(1)
        most.append(len(running))
        await trio.sleep(1)
        running.pop()

    tasks = [jobs.task(name=name)(work) for name in "abc"]
    async with jobs.worker(["a", "b"], concurrency=3).running(db):
        sent = [await task.send() for task in tasks for _ in range(4)]
        await trio.sleep(20)
        states = [(await job.status()).state for job in sent]
    assert states == ["succeeded"] * 8 + ["waiting"] * 4
    assert max(most) == 3


async def test_the_highest_priority_goes_first(db):
    jobs = Tasks("app", concurrency=1)
    order = []

    async def work(name: str):
        order.append(name)
        await trio.sleep(1)

    low = jobs.task(name="low")(work)
    high = jobs.task(name="high", priority=1)(work)
    async with jobs.running(db, worker=False):
        for task, name in [(low, "low"), (high, "high")] * 3:
            await task.send(name)
        async with jobs.running(db):
            await trio.sleep(20)
    assert order[-2:] == ["low", "low"]


def test_an_unknown_choice_lists_the_tasks():
    with pytest.raises(InvalidArgument, match="no task 'pey'; it has pay"):
        version()[0].worker(["pey"])


async def test_idle_tasks_have_no_threads(jobs, db):
    before = threading.active_count()
    tasks = [jobs.task(name=f"t{n}")(lambda: None) for n in range(5)]
    async with jobs.running(db):
        for task in tasks:
            await (await task.send()).result()
        assert threading.active_count() <= before + 1


def commands_in(text):
    return [shlex.split(line) for line in re.findall(r"run: (chronos .*)", text)]


async def test_a_worker_without_administer_is_told_what_is_missing(clock):
    async with secured_broker(clock) as (node, admin):
        token = await token_of(admin, "ann", "consume:app.*")
        async with node.library(token=token) as db:
            with pytest.raises(AuthError, match=r"the grant administer:app\.pay") as refusal:
                await start(db)
    assert list(map(problem, commands_in(refusal.value.message))) == [None]


async def test_a_worker_without_administer_starts_despite_an_edit(clock, caplog):
    async with secured_broker(clock) as (node, admin):
        await start(admin, cron="@daily", rate=1)
        token = await token_of(admin, "ann", "consume:app.*", "read:app.*")
        async with node.library(token=token) as db:
            await start(db, cron="@daily", rate=1)
            assert commands_in(caplog.text) == []
            await start(db, cron="@hourly", max_attempts=2)
    assert list(map(problem, commands_in(caplog.text))) == [None] * 3


async def test_a_sender_needs_only_its_own_tasks_grant(clock):
    async with secured_broker(clock) as (node, admin):
        await start(admin)
        jobs, pay = version()
        other = jobs.task(newer)
        token = await token_of(admin, "ann", "publish:app.pay")
        async with node.library(token=token) as db, jobs.running(db, worker=False):
            await pay.send()
            with pytest.raises(AuthError, match=r"publish:app\.newer"):
                await other.send()


async def test_by_default_a_job_outlasts_an_outage_of_six_hours(db):
    start_s = trio.current_time()
    assert await attempts_of_a_failure(db) == 20
    assert 6 < (trio.current_time() - start_s) / 3600 < 8.2


async def test_a_task_and_a_plain_topic_have_the_same_default_retries(db):
    await start(db)
    node = Config()
    settings = (await db.topic("app.pay")).settings
    for name in ("max_attempts", "backoff_ms", "backoff_max_ms"):
        assert settings[name] == getattr(node, name)
