"""The Django back end, with a real node and real `manage.py chronos_worker` processes."""

import datetime as dt
import itertools
import json
import os
import signal
import sys
import time
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from enum import Enum
from importlib import import_module

import pytest
import trio
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import OperationalError, connections, transaction
from django.db.backends.signals import connection_created
from django.test import override_settings
from django.utils import timezone, translation

from chronosdb.client import ConnectionLost, Reject, RetryLater, sync
from chronosdb.contrib.outbox.dsn import connect
from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.outbox.table import Table
from tests.contrib.conftest import running_node
from tests.contrib.django_site import (
    FRAMEWORK,
    backend,
    database_at,
    set_up_django,
    settings_of,
    write_site,
)
from tests.contrib.outbox_support import drain
from tests.process.harness import NodeProcess, free_port
from tests.process.programs import Program
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until


@pytest.fixture(scope="module")
def jobs():
    return set_up_django()


class Site:
    """A project whose settings hold in this process and in its workers."""

    def __init__(self, directory, server, prefix):
        self.directory = directory
        self.server = server
        self.prefix = prefix

    @contextmanager
    def configured(self, database=None, **options):
        database = database or {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": str(self.directory / "db.sqlite3"),
        }
        values = settings_of(backend(self.server, self.prefix, **options), database)
        write_site(self.directory, values)
        connections.settings = connections.configure_settings({"default": dict(database)})
        with suppress(AttributeError):
            del connections["default"]
        with override_settings(TASKS=values["TASKS"]):
            try:
                yield self
            finally:
                connections.close_all()
                with suppress(ConnectionLost):
                    self.backend.topics.db.close()
                import_module("chronosdb.contrib.django.topics").shared_topics.cache_clear()

    @property
    def backend(self):
        return import_module(FRAMEWORK).task_backends["default"]

    def worker(self, *options):
        return Program(self.directory, "", "python", "manage.py", "chronos_worker", *options)


@pytest.fixture
def bare(jobs, tmp_path, server, name):  # noqa: ARG001 - sets Django up
    return Site(tmp_path, server, name)


@pytest.fixture
def site(bare):
    with bare.configured():
        yield bare


@pytest.fixture
def db(server):
    with sync.connect(server) as client:
        yield client


def reaches(result, *statuses):
    until(lambda: result.refresh() or result.status in statuses, what=f"{statuses} of {result}")
    return result


def finished(result):
    return reaches(result, "SUCCESSFUL", "FAILED")


def runs_in(folder):
    """Return how often `hold` has started. Its file exists a moment before it has the count."""
    path = folder / "runs"
    return len(path.read_text()) if path.exists() else 0


def does_not_exist():
    return pytest.raises(import_module(f"{FRAMEWORK}.exceptions").TaskResultDoesNotExist)


class TestWithOneWorker:
    @pytest.fixture(scope="class")
    @staticmethod
    def worker(jobs, tmp_path_factory, server):  # noqa: ARG004 - sets Django up
        site = Site(tmp_path_factory.mktemp("site"), server, "shared")
        with site.configured(), site.worker() as program:
            yield program

    @pytest.mark.usefixtures("worker")
    def test_a_result_goes_from_ready_through_running_to_successful(self, jobs, tmp_path):
        running = reaches(jobs.hold.enqueue(str(tmp_path)), "RUNNING")
        waiting = jobs.echo.using(queue_name="mail: é", priority=7).enqueue((1, b"b"), to="\ud83d")
        ready = jobs.echo.get_result(waiting.id)
        assert ready.status == "READY"
        assert ready.started_at is None
        assert ready.attempts == 0
        assert ready.task == waiting.task
        assert ready.args == [[1, "b"]]
        assert ready.enqueued_at == waiting.enqueued_at
        (tmp_path / "go").touch()
        assert finished(waiting).return_value == [[[1, "b"]], {"to": "\ud83d"}]
        assert waiting.enqueued_at < waiting.started_at <= waiting.finished_at
        assert finished(running).attempts == 1

    @pytest.mark.usefixtures("worker")
    def test_a_task_that_is_stopped_fails(self, jobs, db):
        result = reaches(jobs.stoppable.enqueue(), "RUNNING")
        db.cancel("shared.default", result.id, running=True)
        assert finished(result).status == "FAILED"
        assert "the task was stopped" in result.errors[-1].traceback
        until(lambda: db.story("shared.default", result.id).groups[0].state == "stopped")

    @pytest.mark.usefixtures("worker")
    def test_async_tasks_and_contexts(self, jobs):
        from asgiref.sync import async_to_sync  # noqa: PLC0415 - part of Django

        doubled = finished(async_to_sync(jobs.double.aenqueue)(21))
        assert async_to_sync(jobs.double.aget_result)(doubled.id).return_value == 42
        about = jobs.about.get_result(finished(jobs.about.enqueue([1])).id)
        assert about.return_value == [about.id, 1, "RUNNING"]
        assert about.args == [[1]]

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("how", "error"),
        [("raise", KeyError), ("exit", SystemExit), ("object", TypeError), ("huge", ValueError)],
    )
    def test_a_failure_is_final_and_signalled_with_its_exception(self, jobs, worker, how, error):
        result = finished(jobs.misbehave.enqueue(how))
        assert result.status == "FAILED"
        assert result.attempts == 1
        assert [one.exception_class for one in result.errors] == [error]
        assert result.errors[0].traceback.startswith("Traceback")
        until(lambda: f"signal finished {result.id} FAILED {error.__name__}" in worker.output)
        assert f"signal started {result.id} RUNNING None" in worker.output

    @pytest.mark.long
    @pytest.mark.usefixtures("worker")
    def test_higher_priorities_run_first(self, jobs, tmp_path):
        reaches(jobs.hold.using(priority=-1).enqueue(str(tmp_path)), "RUNNING")
        results = [jobs.echo.using(priority=n).enqueue() for n in (-100, 0, 1, -1, 0, 100)]
        time.sleep(0.2)  # For the last one to reach the worker's buffer.
        (tmp_path / "go").touch()
        results = sorted(map(finished, results), key=lambda result: result.started_at)
        assert [result.task.priority for result in results] == [1, 100, 0, 0, -100, -1]
        assert all(
            one.finished_at <= next_.started_at for one, next_ in itertools.pairwise(results)
        )

    @pytest.mark.long
    @pytest.mark.usefixtures("worker")
    def test_run_after_waits_in_the_database(self, jobs, db):
        due = timezone.now() + dt.timedelta(seconds=0.5)
        result = jobs.echo.using(run_after=due).enqueue()
        assert 0 <= db.get("shared.default", result.id).schedule_ts - due.timestamp() * 1000 <= 1
        assert finished(result).started_at >= due

    @pytest.mark.usefixtures("worker")
    @pytest.mark.parametrize("kind", ["leave_traces", "leave_traces_async"])
    def test_a_thread_keeps_its_cache_and_forgets_the_rest(self, jobs, kind):
        task = getattr(jobs, kind)
        uses, _ = finished(task.enqueue()).return_value
        later = finished(task.using(priority=1).enqueue())
        assert later.return_value == [uses + 1, [settings.LANGUAGE_CODE, settings.TIME_ZONE, None]]

    @pytest.mark.usefixtures("worker")
    def test_a_child_ends_by_sigterm(self, jobs, tmp_path):
        assert (
            finished(jobs.terminate_a_child.enqueue(str(tmp_path))).return_value == -signal.SIGTERM
        )

    @pytest.mark.usefixtures("worker")
    def test_a_task_does_not_inherit_a_broken_connection(self, jobs):
        jobs.leave_a_broken_connection.enqueue()
        assert finished(jobs.query.enqueue()).return_value == 7

    @pytest.mark.usefixtures("worker")
    def test_deleting_the_results_repeats_no_task(self, jobs, db, tmp_path):
        earlier = finished(jobs.echo.enqueue())
        running = reaches(jobs.hold.enqueue(str(tmp_path)), "RUNNING")
        db.delete_topic("shared_results")
        (tmp_path / "go").touch()
        assert finished(running).status == "SUCCESSFUL"
        assert running.attempts == 1
        with does_not_exist():
            earlier.refresh()

    @pytest.mark.long
    @pytest.mark.usefixtures("worker")
    def test_an_event_that_is_no_record_is_a_dead_letter(self, db):
        db.publish("shared.default", b"\xff")
        [letter] = until(lambda: list(db.dlq.list("shared.default")))
        assert letter.reason.startswith("cannot load the task")


@pytest.mark.long
def test_a_finished_task_that_is_delivered_again_does_not_run(jobs, site, db, tmp_path):
    topic = f"{site.prefix}.default"
    (tmp_path / "go").touch()
    with site.worker():
        finished(jobs.hold.enqueue(str(tmp_path)))
        db.reset_group(topic, "django", to="earliest", force=True)
        until(lambda: db.group(topic, "django").lag == 0)
    assert runs_in(tmp_path) == 1


@pytest.mark.long
def test_lean_results_store_the_arguments_twice(jobs, bare, db):
    argument = "x" * 100_000
    with bare.configured(lean_results=True):
        result = jobs.echo.enqueue(argument)
        run_next(bare, db)
        assert finished(result).status == "SUCCESSFUL"
    own = [one.log_bytes for one in db.stats().topics if one.name.startswith(bare.prefix)]
    assert sum(own) // len(argument) == 3  # One is the return value.


@pytest.mark.long
def test_a_lean_result_has_its_arguments_through_a_crash(jobs, bare, db, tmp_path):
    with bare.configured(lean_results=True):
        result = jobs.hold.enqueue(str(tmp_path))
        with bare.worker():
            until(lambda: runs_in(tmp_path) == 1)
            running = jobs.hold.get_result(result.id)
            assert running.status == "RUNNING"
            assert running.args == [str(tmp_path)]
            assert "args" not in json.loads(db.get(f"{bare.prefix}_results", result.id).payload)
    (tmp_path / "go").touch()
    with bare.configured(), bare.worker():
        assert finished(result).status == "SUCCESSFUL"


def enqueue_unknown_task(jobs, site, db, **options):
    """Enqueue a task from the module `newer`, which the site lacks. Return its topic and id."""
    topic = f"{site.prefix}.default"
    record = json.loads(db.get(topic, jobs.echo.enqueue().id).payload) | {"task": "newer.echo"}
    return topic, db.publish(topic, json=record, **options).message_id


@pytest.mark.parametrize("is_occurrence", [False, True])
@pytest.mark.long
def test_a_task_of_a_new_release_waits_for_a_worker_that_has_it(jobs, bare, db, is_occurrence):
    header = import_module("chronosdb.contrib.django.recurring").DECLARED_BY
    meta = {header: bare.prefix} if is_occurrence else {}
    with bare.configured() as site:
        event = enqueue_unknown_task(jobs, site, db, meta=meta)
        with site.worker():
            until(lambda: (own := db.story(*event).of("django")) and own.state == "retrying")
            (site.directory / "newer.py").write_text("from tests.contrib.django_jobs import echo")
            until(lambda: db.story(*event).of("django").state == "acked")


@pytest.mark.long
@pytest.mark.parametrize("path", ["newer.echo", "tests.contrib.django_jobs.not_a_task"])
def test_an_unknown_task_fails_after_an_hour(jobs, bare, db, path, tmp_path):
    with bare.configured():
        topic = f"{bare.prefix}.default"
        record = json.loads(db.get(topic, jobs.echo.enqueue().id).payload)
        db.cancel_where(topic, queued=True)
        db.publish(topic, json=record | {"task": path, "args": [str(tmp_path / "ran")]})
        runner = import_module("chronosdb.contrib.django.runner").Runner(bare.backend, "test")
        waited_s = 0
        with db.consume(topic, group="django", mode="shared") as events, pytest.raises(Reject):  # noqa: PT012
            while waited_s < 7200:
                try:
                    runner.run_task(event := events.receive(20))
                except RetryLater as wait:
                    waited_s += wait.delay
                    event.nack(0, counts=False)
    assert 3600 <= waited_s < 3630
    assert not (tmp_path / "ran").exists()


@pytest.mark.soak
def test_a_task_that_no_worker_has_ends_as_a_dead_letter(jobs, bare, db):
    with bare.configured(unknown_task_wait=1) as site:
        topic, _ = enqueue_unknown_task(jobs, site, db)
        with site.worker():
            until(lambda: list(db.dlq.list(topic)))
    [letter] = db.dlq.list(topic)
    assert letter.attempts == 2
    assert "No module named 'newer'" in letter.reason


@pytest.mark.long
def test_a_killed_workers_task_is_repeated_and_sigterm_lets_it_finish(jobs, site, tmp_path):
    result = jobs.hold.enqueue(str(tmp_path))
    with site.worker():
        until(lambda: runs_in(tmp_path) == 1)
    with site.worker() as second:
        until(lambda: runs_in(tmp_path) == 2)
        second.process.terminate()
        until(lambda: "stopping" in second.output)
        (tmp_path / "go").touch()
        assert second.process.wait(20) == 0
    assert finished(result).status == "SUCCESSFUL"
    assert len(set(result.worker_ids)) == 2


class TestWithAWorkerThatCancels:
    @pytest.fixture(scope="class")
    @staticmethod
    def worker(jobs, tmp_path_factory, server):  # noqa: ARG004 - sets Django up
        site = Site(tmp_path_factory.mktemp("site"), server, "cancels")
        with site.configured(), site.worker() as program:
            yield program

    @pytest.mark.long
    @pytest.mark.parametrize("cleanup_s", [0.01, pytest.param(600, marks=pytest.mark.long)])
    def test_a_stop_cancels_an_async_task(self, jobs, db, worker, tmp_path, cleanup_s):
        result = jobs.export.enqueue(str(tmp_path), cleanup_s)
        until((tmp_path / "lock").exists)
        db.cancel("cancels.default", result.id, running=True)
        assert finished(result).status == "FAILED"
        assert "the task was stopped" in result.errors[-1].traceback
        assert (tmp_path / "lock").exists() == (cleanup_s == 600)
        if cleanup_s == 600:
            until(lambda: f"'{result.id}' was cancelled, and its cleanup was cut" in worker.output)
        until(lambda: db.story("cancels.default", result.id).groups[0].state == "stopped")

    @pytest.mark.long
    @pytest.mark.usefixtures("worker")
    def test_a_stop_leaves_an_async_task_to_ask_if_it_has_its_event(self, jobs, db, tmp_path):
        result = jobs.asks_for_stops.enqueue(str(tmp_path))
        until((tmp_path / "asks").exists)
        db.cancel("cancels.default", result.id, running=True)
        assert finished(result).status == "FAILED"
        assert (tmp_path / "saved").exists()


@pytest.mark.long
def test_a_def_task_can_succeed_after_its_timeout(jobs, site, tmp_path):
    with site.worker("--timeout", "1", "--concurrency", "2") as worker:
        result = jobs.hold.enqueue(str(tmp_path))
        until(lambda: runs_in(tmp_path))
        until(lambda: "TimeoutError" in worker.output)
        (tmp_path / "go").touch()
        assert finished(result).status == "SUCCESSFUL"
    assert runs_in(tmp_path) == 1


@pytest.mark.long
def test_a_task_has_the_projects_script_prefix(jobs, site):
    with (site.directory / "settings.py").open("a") as file:
        file.write("FORCE_SCRIPT_NAME = '/shop'")
    with site.worker():
        assert finished(jobs.script_prefix.enqueue()).return_value == "/shop/"


@pytest.mark.long
@pytest.mark.parametrize("reuse", [{"CONN_MAX_AGE": 600}, {"OPTIONS": {"pool": True}}])
def test_probes_keep_one_connection_until_a_task_opens_its_own(jobs, bare, postgresql, reuse):
    def probing_after(task):
        assert finished(task.enqueue()).status == "SUCCESSFUL"
        return probing()

    def probing():
        where = "datname = current_database() AND query = 'SELECT 1'"
        return adapt(own)(f"SELECT pid FROM pg_stat_activity WHERE {where}")

    with (
        connect(postgresql) as own,
        bare.configured(database_at(postgresql) | reuse, wait_for_databases=["default"]),
        bare.worker("--concurrency", "1"),
    ):
        [first] = probing_after(jobs.echo)
        assert probing_after(jobs.echo) == [first]
        adapt(own)("SELECT pg_terminate_backend(?)", *first)
        until(lambda: not probing())
        [second] = probing_after(jobs.echo)
        probing_after(jobs.query)
        until(lambda: second not in probing())


@pytest.mark.long
@pytest.mark.parametrize("reuse", [{}, {"CONN_MAX_AGE": 600}, {"OPTIONS": {"pool": True}}])
def test_the_probe_leaves_a_task_no_connection(jobs, bare, postgresql, reuse):
    database = database_at(postgresql) | reuse
    with bare.configured(database, wait_for_databases=["default"]), bare.worker():
        assert finished(jobs.is_connected.enqueue()).return_value is False


@pytest.mark.long
@pytest.mark.parametrize(("pause_s", "count"), [(0, 4), (1, 6)], ids=["busy", "idle"])
def test_only_an_idle_thread_connects_for_the_probe(*, jobs, bare, db, monkeypatch, pause_s, count):
    def note(**_):
        opened.append(1)

    opened = []
    clock = itertools.count(1, pause_s)
    monkeypatch.setattr("chronosdb.contrib.django.databases.now_s", lambda: next(clock))
    connection_created.connect(note)
    with bare.configured(wait_for_databases=["default"]):
        for _ in range(3):
            jobs.query.enqueue()
            run_next(bare, db)
    assert len(opened) == count


@pytest.mark.long
def test_a_waiting_retry_delays_a_tests_other_tasks_only_once(jobs, bare, monkeypatch):
    def receive(events, timeout):
        received.append(usual(events, timeout))
        return received[-1]

    received = []
    usual = sync.SyncSubscription.receive
    monkeypatch.setattr(sync.SyncSubscription, "receive", receive)
    tasks_on = import_module("chronosdb.contrib.django.testing").tasks_on
    with bare.configured(max_attempts=2, backoff=600), tasks_on(bare.server) as run_tasks:
        jobs.flaky.using(priority=1).enqueue(1)
        for _ in range(3):
            jobs.echo.enqueue()
        assert run_tasks() == 4
    assert received.count(None) == 1


@pytest.mark.long
def test_a_tests_task_has_a_workers_language_and_time_zone(jobs, bare):
    tasks_on = import_module("chronosdb.contrib.django.testing").tasks_on
    with bare.configured(), tasks_on(bare.server) as run_tasks:
        result = jobs.leave_traces.enqueue()
        with translation.override("fr"), timezone.override("Europe/Paris"):
            run_tasks()
            assert translation.get_language() == "fr"
            assert timezone.get_current_timezone_name() == "Europe/Paris"
        assert finished(result).return_value[1][:2] == [settings.LANGUAGE_CODE, settings.TIME_ZONE]


@pytest.mark.long
def test_failing_children_do_not_each_wait_for_a_stop_signal(jobs, site):
    results = [jobs.fail_in_a_child.enqueue() for _ in range(10)]
    with site.worker("--concurrency", "1"):
        took = [one.finished_at - one.started_at for one in map(finished, results)]
    assert min(took) < dt.timedelta(seconds=0.25)


@pytest.mark.long
def test_a_failure_counts_if_the_stop_signal_has_met_no_child(jobs, site, tmp_path):
    with site.worker() as worker:
        result = jobs.fail_between_children.enqueue(str(tmp_path))
        until(lambda: runs_in(tmp_path))
        os.killpg(worker.process.pid, signal.SIGTERM)
        until(lambda: "stopping" in worker.output)
        (tmp_path / "go").touch()
        assert finished(result).status == "FAILED"


@pytest.mark.long
@pytest.mark.parametrize("how", [None, "subprocess", "forkserver", soak("spawn"), soak("system")])
@pytest.mark.parametrize("failures", [0, 1])
def test_a_task_runs_again_if_the_stop_signal_has_killed_its_child(
    jobs, site, tmp_path, how, failures
):
    with site.worker() as worker:
        for _ in range(failures):
            finished(jobs.fail_in_a_child.enqueue())
        result = jobs.convert_in_a_child.enqueue(str(tmp_path), how)
        until((tmp_path / "began").exists)
        os.killpg(worker.process.pid, signal.SIGTERM)
        assert worker.process.wait(20) == 0
    with site.worker():
        assert finished(result).status == "SUCCESSFUL"


@pytest.mark.long
def test_an_async_task_cleans_up_when_the_grace_period_ends(jobs, site, tmp_path):
    with site.worker("--grace", "0") as worker:
        result = jobs.export.enqueue(str(tmp_path))
        until((tmp_path / "lock").exists)
        worker.process.terminate()
        assert worker.process.wait(20) == 0
    assert not (tmp_path / "lock").exists()
    result.refresh()
    assert result.status == "RUNNING"


@pytest.mark.long
def test_an_async_task_cleans_up_after_its_timeout_before_it_is_repeated(jobs, site, tmp_path):
    with site.worker("--timeout", "2", "--concurrency", "2"):
        result = finished(jobs.export.enqueue(str(tmp_path)))
    assert result.return_value == "free"


@pytest.mark.soak
def test_a_second_signal_returns_the_running_task(jobs, site, db):
    with site.worker() as worker:
        result = reaches(jobs.hang.enqueue(), "RUNNING")
        worker.process.terminate()
        until(lambda: "stopping" in worker.output)
        worker.process.terminate()
        assert worker.process.wait(20) == 0
    outcome = db.story(f"{site.prefix}.default", result.id).of("django")
    assert outcome.state == "retrying"
    assert outcome.failures == []


@pytest.mark.long
@pytest.mark.parametrize("concurrency", ["2", soak("1")])
async def test_a_task_that_outlives_its_node_runs_once(jobs, bare, tmp_path, concurrency):
    async with NodeProcess(tmp_path / "data", tmp_path / "log", ("--http", "off")) as node:
        await node.start()
        bare.server = node.address
        with bare.configured(), bare.worker("--concurrency", concurrency) as worker:
            result = jobs.hold.enqueue(str(tmp_path))
            until(lambda: runs_in(tmp_path) == 1)
            await node.kill()
            await node.start()
            topic = f"{bare.prefix}.default"
            db = bare.backend.topics.db
            until(lambda: db.group(topic, "django").members)
            await trio.sleep(0.3)
            (tmp_path / "go").touch()
            assert finished(result).status == "SUCCESSFUL"
            until(lambda: db.groups(topic)[0].lag == 0)
            await worker.stop()
    assert runs_in(tmp_path) == 1


@pytest.mark.soak
def test_a_task_that_kills_its_workers_fails_in_the_end(jobs, site, db):
    db.create_topic(f"{site.prefix}.default", max_attempts=1)
    result = jobs.crash.enqueue()
    for _ in range(3):
        with site.worker() as worker:
            assert worker.process.wait(30) == -9
    assert "dead letter" in finished(result).errors[-1].traceback


def test_a_cancelled_task_has_failed(jobs, site, db):
    later = jobs.echo.using(run_after=timezone.now() + dt.timedelta(days=30)).enqueue()
    queued = jobs.echo.enqueue()
    for result in (later, queued):
        assert reaches(result, "READY").errors == []
        db.cancel(f"{site.prefix}.default", result.id, queued=True)
        assert reaches(result, "FAILED").errors[0].exception_class.__name__ == "TaskAbandoned"


def test_a_queue_keeps_its_tasks_for_a_worker_that_has_never_run(jobs, site, db):
    topic = f"{site.prefix}.default"
    for _ in range(2):
        jobs.echo.enqueue()
        assert [(group.name, group.lag) for group in db.groups(topic)] == [("django", 1)]
        db.delete_topic(topic)


def test_any_queue_is_found_if_the_setting_lists_none(jobs, site):
    with override_settings(TASKS={"default": settings.TASKS["default"] | {"QUEUES": []}}):
        result = jobs.echo.using(queue_name="a.dlq").enqueue()
        assert site.backend.get_result(result.id).task.queue_name == "a.dlq"


def test_a_naive_time_is_in_the_projects_zone(jobs, site, db):
    with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
        result = jobs.echo.using(run_after=dt.datetime(2090, 1, 1, 9)).enqueue()  # noqa: DTZ001
        assert jobs.echo.get_result(result.id).task == result.task
    assert db.get(f"{site.prefix}.default", result.id).schedule_ts == 3_786_912_000_000


@pytest.mark.parametrize("result_id", ["", "x" * 500, "0" * 32, "\0", None])
def test_an_unknown_id_does_not_exist(site, result_id):
    with does_not_exist():
        site.backend.get_result(result_id)


def test_bad_arguments_are_refused_at_once(jobs, bare):
    with bare.configured(), transaction.atomic():
        with pytest.raises(TypeError):
            jobs.echo.enqueue(object())
        with pytest.raises(ValueError, match="store the data"):
            jobs.echo.enqueue("x" * 4_000_000)


@contextmanager
def announcements(jobs):
    seen = []

    def receive(task_result, **_):
        seen.append(task_result.id)

    jobs.signals.task_enqueued.connect(receive)
    try:
        yield seen
    finally:
        jobs.signals.task_enqueued.disconnect(receive)


def commit_one_and_roll_one_back(jobs, status="READY"):
    with announcements(jobs) as seen, transaction.atomic():
        kept = jobs.echo.enqueue("kept")
        with suppress(KeyError), transaction.atomic():
            dropped = jobs.echo.enqueue("dropped")
            raise KeyError
        assert seen == []
        transaction.on_commit(lambda: seen.append("the end"))
    assert seen == [kept.id, "the end"]
    with does_not_exist():
        dropped.refresh()
    return reaches(kept, status)


@pytest.mark.parametrize("options", [{}, {"outbox": False}], ids=str)
def test_only_what_commits_is_enqueued(jobs, bare, db, options):
    with bare.configured(**options):
        kept = commit_one_and_roll_one_back(jobs)
    assert [event.message_id for event in db.replay(f"{bare.prefix}.default")] == [kept.id]


@pytest.mark.long
@pytest.mark.parametrize("vendor", ["postgresql", soak("sqlite")])
def test_the_worker_relays_the_outbox(jobs, bare, db, vendor, request):
    database = None
    if vendor == "postgresql":
        database = database_at(request.getfixturevalue("postgresql"))
    with bare.configured(database, outbox=True):
        with pytest.raises(CommandError, match="migrate"):
            call_command("chronos_worker", verbosity=0)
        call_command("migrate", verbosity=0)
        kept = commit_one_and_roll_one_back(jobs)
        with bare.worker() as worker:
            assert finished(kept).return_value == [["kept"], {}]
            worker.process.terminate()
            assert worker.process.wait(20) == 0
    assert [event.message_id for event in db.replay(f"{bare.prefix}.default")] == [kept.id]


@pytest.mark.soak
async def test_a_worker_outlasts_a_node_that_dies_during_its_start(jobs, bare, tmp_path):
    # The command stops between its setup and its second connection, until the node is gone.
    pausing = """
import anyio, os, time
def run(*arguments, run=anyio.run):
    print("set up")
    while not os.path.exists("go"):
        time.sleep(0.01)
    return run(*arguments)
anyio.run = run
"""
    bare.server = f"127.0.0.1:{free_port()}"
    node = tmp_path / "node", "--listen", bare.server
    with bare.configured(), ExitStack() as stack:
        manage = tmp_path / "manage.py"
        manage.write_text(pausing + manage.read_text())
        with running_node(*node):
            worker = stack.enter_context(bare.worker())
            await worker.prints("set up")
        (tmp_path / "go").touch()
        await worker.prints("waiting for a node")
        with running_node(*node):
            result = await trio.to_thread.run_sync(lambda: finished(jobs.echo.enqueue()))
            assert result.status == "SUCCESSFUL"


def test_a_missing_table_names_the_command_that_creates_it(jobs, bare):
    with bare.configured(outbox=True), pytest.raises(OperationalError, match=r"manage\.py migrate"):
        jobs.echo.enqueue()


@pytest.mark.long
def test_a_worker_says_once_what_sqlite_needs(jobs, bare):
    with bare.configured(outbox=True):
        call_command("migrate", verbosity=0)
        with bare.worker() as worker:
            finished(jobs.echo.enqueue())
            assert worker.output.count("'transaction_mode': 'IMMEDIATE'") == 1


@pytest.mark.long
@pytest.mark.parametrize("fair", [True, False], ids=["by the option", "like its main topic"])
def test_any_relay_creates_a_queue_with_its_layout(jobs, bare, db, fair):
    if not fair:
        db.create_topic(f"{bare.prefix}.default")
        db.create_group(f"{bare.prefix}.default", "django", mode="fair")
    with bare.configured(outbox=True, fair=fair, partitions=2):
        call_command("migrate", verbosity=0)
        result = jobs.echo.using(priority=1).enqueue()
        drain(db, Table(adapt(connections["default"])))
    topic = f"{bare.prefix}.default.high"
    assert db.get(topic, result.id).meta == {"task": "tests.contrib.django_jobs.echo"}
    assert db.topic(topic).partitions == 2
    assert db.group(topic, "django").mode == "fair"


def test_check_migrate_and_the_outbox_need_no_node(jobs, bare):
    bare.server = f"127.0.0.1:{free_port()}"
    with bare.configured(outbox=True):
        call_command("check", fail_level="WARNING")
        call_command("migrate", verbosity=0)
        assert jobs.echo.enqueue().status == "READY"
        with pytest.raises(CommandError, match=bare.server):
            call_command("chronos_worker", verbosity=0)


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--queue-name", "default,male"], "no queue 'male'"),
        (["--backend", "other"], "--backend other"),
        (["--concurrency", "0"], "concurrency must be"),
        (["--wait", "-1"], "--wait must be"),
        (["--http", "127.0.0.1:0"], "set 'outbox': True"),
        (["--grace", "soon"], "invalid grace"),
    ],
)
def test_a_bad_flag_is_explained(words, text):
    with pytest.raises(CommandError, match=text):
        call_command("chronos_worker", *words, verbosity=0)


@pytest.mark.usefixtures("jobs")
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"host": "db"}, "unknown option 'host'"),
        ({"outbox": "no"}, "must be a bool"),
        ({"on_commit": False}, "delete 'on_commit'"),
        ({"outbox": True, "database": "other"}, "DATABASES has no 'other'"),
        ({"wait_for_databases": "default"}, "must be a list of names"),
        ({"prefix": "a.b"}, "prefix must be"),
    ],
)
def test_a_bad_option_is_explained(options, text):
    with pytest.raises(ImproperlyConfigured, match=text):
        import_module("chronosdb.contrib.django").ChronosBackend("default", {"OPTIONS": options})


@pytest.mark.long
def test_a_task_is_retried_with_backoff_up_to_max_attempts(jobs, bare):
    with bare.configured(max_attempts=3, backoff=0.2) as site, site.worker() as worker:
        healed = jobs.flaky.enqueue(2)
        failed = jobs.flaky.enqueue(3)
        assert finished(healed).return_value == 3
        assert len(healed.errors) == 2
        assert finished(failed).status == "FAILED"
        assert failed.attempts == 3
        assert len(failed.errors) == 3
        assert (healed.last_attempted_at - healed.started_at).total_seconds() >= 0.8 * (0.2 + 0.4)
        until(lambda: f"signal finished {failed.id}" in worker.output)
        assert worker.output.count(f"signal finished {failed.id}") == 1


@pytest.mark.long
@pytest.mark.parametrize("how", ["object", soak("large")])
def test_a_value_that_cannot_be_stored_does_not_repeat_its_task(jobs, bare, how):
    with bare.configured(max_attempts=3, backoff=0) as site, site.worker() as worker:
        result = finished(jobs.misbehave.enqueue(how))
        assert result.status == "FAILED"
        assert result.attempts == 1
        until(lambda: f"signal finished {result.id} FAILED" in worker.output)


@pytest.mark.parametrize(
    ("backoff", "error"), [(7200, "KeyError"), (60, "TaskAbandoned")], ids=["too late", "no worker"]
)
def test_a_task_whose_retry_expires_is_reported_finished(
    bare, chronos_node, capsys, backoff, error
):
    entry = {"task": "tests.contrib.django_jobs.flaky", "args": [1], "every": "9d"}
    schedules = {"s": entry | {"expires_after": "1h"}}
    bare.server = chronos_node.address
    with bare.configured(schedules=schedules, max_attempts=2, backoff=backoff, backoff_max=7200):
        db = bare.backend.topics.db
        topic = f"{bare.prefix}.default"
        import_module("chronosdb.contrib.django.convergence").Convergence(bare.backend).step()
        runner = import_module("chronosdb.contrib.django.runner").Runner(bare.backend, "test")
        db.schedules.trigger(f"{bare.prefix}.s")
        while db.group(topic, "django").lag:
            with db.consume(topic, group="django", mode="shared") as events:
                runner.run_task(events.receive(20))
            chronos_node.advance(hours=2)
        [_started, line] = capsys.readouterr().out.splitlines()
        assert line.endswith(f"FAILED {error}")
        assert bare.backend.get_result(line.split()[2]).status == "FAILED"


@pytest.mark.soak
def test_a_task_that_kills_its_workers_is_reported_finished(jobs, site, db):
    db.create_topic(f"{site.prefix}.default", max_attempts=2, backoff_ms=1)
    result = jobs.crash.enqueue()

    def is_reported():
        return f"signal finished {result.id} FAILED TaskAbandoned" in worker.output

    for _ in range(6):
        with site.worker() as worker:
            until(lambda: is_reported() or worker.process.poll())
            if is_reported():
                return
    pytest.fail("task_finished was not sent")


@pytest.mark.soak
def test_recurring_tasks_follow_the_settings(jobs, bare, db, tmp_path):
    (folder := tmp_path / "ticks").mkdir()
    entry = {"task": "tests.contrib.django_jobs.tick", "args": [str(folder)]}
    schedules = {"often": {**entry, "every": 1}, "nightly": {**entry, "cron": "0 3 29 2 *"}}
    convergence = import_module("chronosdb.contrib.django.convergence")

    def stored():
        return {one.name: one for one in db.schedules.list() if one.name.startswith(bare.prefix)}

    with bare.configured(schedules=schedules) as site, site.worker("--queue-name", "*"):
        until(lambda: len(list(folder.iterdir())) >= 2)
        result = finished(jobs.tick.get_result(next(folder.iterdir()).name))
        assert result.status == "SUCCESSFUL"
        assert result.enqueued_at <= result.started_at
        before = stored()[f"{site.prefix}.nightly"]
    db.schedules.put(f"{bare.prefix}.own", f"{bare.prefix}.default", b"", cron="@yearly")
    with bare.configured(schedules={"nightly": schedules["nightly"]}) as site:
        db.cancel_where(site.backend.topics.results)  # The killed worker's release ends early.
        convergence.Convergence(site.backend).step()
    assert list(stored()) == [f"{site.prefix}.nightly", f"{site.prefix}.own"]
    assert stored()[before.name] == before
    assert before.tz == settings.TIME_ZONE


@pytest.mark.parametrize(
    ("entry", "text"),
    [
        ({"every": 5}, "dotted path"),
        ({"task": "tests.contrib.django_jobs.echo", "every": 5, "args": ["z" * 20_000]}, "16384"),
        ({"task": "tests.contrib.django_jobs.echo", "cron": "0 24 * * *"}, "not a cron expression"),
        ({"task": "tests.contrib.django_jobs.echo"}, "either 'cron' or 'every'"),
        ({"task": "tests.contrib.django_jobs.echo", "every": 5, "arg": 1}, "'arg' is unknown"),
        ({"task": "tests.contrib.django_jobs.not_a_task", "every": 5}, "not a task"),
        ({"task": "tests.contrib.django_jobs.echo", "every": 5, "queue_name": "x"}, "Queue 'x'"),
    ],
)
def test_a_bad_schedule_fails_the_check(bare, entry, text):
    with bare.configured(schedules={"bad": entry}) as site:
        [error] = site.backend.check()
    assert error.id == "chronosdb.E002"
    assert "['schedules']['bad']" in error.msg
    assert text in error.msg


@pytest.mark.usefixtures("jobs")
def test_the_check_warns_of_a_schedule_whose_task_cannot_take_its_arguments(bare):
    entry = {"task": "tests.contrib.django_jobs.flaky", "every": 5}
    with bare.configured(schedules={"good": {**entry, "args": [1]}, "bad": entry}) as site:
        [warning] = site.backend.check()
    assert warning.id == "chronosdb.W003"
    assert "['bad']: each run would fail: missing a required argument: 'failures'" in warning.msg


@pytest.mark.usefixtures("jobs")
def test_the_check_warns_of_a_layout_for_an_unknown_queue(bare):
    with bare.configured(fair={"default": True, "male": True}) as site:
        [warning] = site.backend.check()
    assert warning.id == "chronosdb.W004"
    assert "'male'" in warning.msg


@pytest.mark.usefixtures("jobs")
def test_a_removed_flag_is_explained():
    command = import_module("chronosdb.contrib.django.management.commands.chronos_worker")
    with pytest.raises(SystemExit, match="delete --async-cancel"):
        command.Command().run_from_argv(["manage.py", "chronos_worker", "--async-cancel"])


def test_a_star_stands_for_all_queues_even_if_the_setting_lists_none(jobs, site):
    command = import_module("chronosdb.contrib.django.management.commands.chronos_worker")
    assert command._queues(site.backend, ["*"]) == ["default", "mail: é"]
    site.backend.queues = set()
    jobs.echo.using(queue_name="a.high é", priority=1).enqueue()
    assert command._queues(site.backend, ["*"]) == ["a.high é", "default"]


def test_a_relay_creates_the_topics_of_all_back_ends_that_share_its_table(jobs, bare, db):
    relaying = import_module("chronosdb.contrib.django.relaying").relaying
    with bare.configured(outbox=True) as site:
        mail = backend(site.server, f"{site.prefix}-mail", outbox=True)
        with override_settings(TASKS={**settings.TASKS, "mail": mail}):
            call_command("migrate", verbosity=0)
            result = jobs.echo.using(backend="mail").enqueue()
            with relaying(site.backend):
                until(lambda: f"{site.prefix}-mail.default" in [one.name for one in db.topics()])
                until(lambda: db.get(f"{site.prefix}-mail.default", result.id))
            import_module(FRAMEWORK).task_backends["mail"].topics.db.close()


def test_back_ends_that_share_a_table_but_not_a_server_are_warned_of(bare):
    with bare.configured(outbox=True) as site:
        other = backend("127.0.0.1:1", "other", outbox=True)
        with override_settings(TASKS={**settings.TASKS, "other": other}):
            assert [one.id for one in site.backend.check()] == ["chronosdb.W002"]


@pytest.mark.long
def test_a_node_with_a_long_dedup_window_takes_the_topics(jobs, bare, tmp_path):
    with running_node(tmp_path / "node", "--dedup-window", "30d", "--retention", "30d") as address:
        bare.server = address
        with bare.configured():
            assert jobs.echo.get_result(jobs.echo.enqueue().id).status == "READY"


def test_a_failed_tasks_span_is_an_error_and_names_the_task(jobs, site, db):
    from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415 - slow to import

    import_module("chronosdb.contrib.otel")
    runner = import_module("chronosdb.contrib.django.runner").Runner(site.backend, "test")
    jobs.flaky.enqueue(1)
    tracer = TracerProvider().get_tracer("test")
    with (
        db.consume(f"{site.prefix}.default", group="django", mode="shared") as events,
        tracer.start_as_current_span("process") as span,
    ):
        runner.run_task(events.receive(20))
    assert span.status.status_code.name == "ERROR"
    assert dict(span.attributes) == {
        "code.function.name": "tests.contrib.django_jobs.flaky",
        "error.type": "KeyError",
    }


@pytest.mark.long
def test_a_fair_queue_limits_the_keys_that_a_function_chooses(bare, jobs, db):
    options = {"key": f"{jobs.__name__}.tenant_of", "fair": {"default": True}, "partitions": 2}
    with bare.configured(**options):
        first, second, *others = [jobs.echo.enqueue(tenant=one) for one in (7, 7, 8, None)]
        db.update_group(topic := f"{bare.prefix}.default", "django", key_rate=0.0001)
        with bare.worker():
            assert {finished(one).status for one in (first, *others)} == {"SUCCESSFUL"}
            assert db.story(topic, second.id).of("django").key_limited
    assert db.topic(topic).partitions == 2


@pytest.mark.usefixtures("jobs")
@pytest.mark.parametrize(
    "options", [{"fair": "yes"}, {"partitions": {"mail": 0}}, {"key": "no.such"}]
)
def test_a_bad_option_for_tenants_is_named(options):
    config = import_module("chronosdb.contrib.django.config").Config
    with pytest.raises(ImproperlyConfigured, match=next(iter(options))):
        config.of("default", options).key_function()


@pytest.mark.long
def test_a_subclass_can_have_a_task_class_of_its_own(site):
    class Audited(import_module(f"{FRAMEWORK}.base").Task):
        pass

    class Backend(type(site.backend)):
        task_class = Audited

    assert Backend("default", settings.TASKS["default"]).task_class is Audited


def immediate_sqlite(folder):
    return database_at(f"sqlite:///{folder}/db") | {"OPTIONS": {"transaction_mode": "IMMEDIATE"}}


def rows_in_outbox():
    table = Table(adapt(connections["default"]))
    return table.backlog().waiting if table.exists() else 0


@pytest.mark.long
def test_by_default_a_committed_task_needs_no_node(jobs, bare, postgresql):
    bare.server = f"127.0.0.1:{free_port()}"
    with bare.configured(database_at(postgresql)):
        call_command("migrate", verbosity=0)
        with transaction.atomic():
            jobs.echo.enqueue()
        assert rows_in_outbox() == 1


@pytest.mark.long
def test_a_worker_starts_without_the_table_and_relays_it_later(jobs, bare, db, postgresql):
    with bare.configured(database_at(postgresql)), bare.worker() as worker:
        early = commit_one_and_roll_one_back(jobs, "SUCCESSFUL")
        call_command("migrate", verbosity=0)
        late = commit_one_and_roll_one_back(jobs, "SUCCESSFUL")
        assert "relay failed" not in worker.output
    assert [one.message_id for one in db.replay(f"{bare.prefix}.default")] == [early.id, late.id]


def test_a_project_without_the_table_is_told_once(jobs, bare, tmp_path, caplog):
    import_module("chronosdb.contrib.django.backend")._warn_once.cache_clear()
    with bare.configured(immediate_sqlite(tmp_path)):
        commit_one_and_roll_one_back(jobs)
    assert caplog.text.count("manage.py migrate") == 1


@pytest.mark.parametrize("case", ["no transaction", "refused", "deferred", "another server"])
def test_the_default_leaves_out_an_outbox_that_does_not_fit(jobs, bare, db, tmp_path, case):
    database = immediate_sqlite(tmp_path) | ({"OPTIONS": {}} if case == "deferred" else {})
    others = {"other": backend("127.0.0.1:1", "other")} if case == "another server" else {}
    with (
        bare.configured(database, **({"outbox": False} if case == "refused" else {})),
        override_settings(TASKS=settings.TASKS | others),
    ):
        Table(adapt(connections["default"])).create()
        with nullcontext() if case == "no transaction" else transaction.atomic():
            result = jobs.echo.enqueue()
    assert db.get(f"{bare.prefix}.default", result.id)


def test_a_task_follows_the_transaction_of_another_database(jobs, site, tmp_path):
    databases = {"default": connections.settings["default"], "other": immediate_sqlite(tmp_path)}
    connections.settings = connections.configure_settings(databases)
    with transaction.atomic("other"):
        result = jobs.echo.enqueue()
        transaction.set_rollback(True, "other")
    connections["other"].close()
    del connections["other"]
    with does_not_exist():
        site.backend.get_result(result.id)


def test_a_manual_transaction_takes_its_task_back(jobs, bare, tmp_path):
    with bare.configured(immediate_sqlite(tmp_path)):
        call_command("migrate", verbosity=0)
        transaction.set_autocommit(False)
        result = jobs.echo.enqueue()
        transaction.rollback()
        with does_not_exist():
            result.refresh()


@pytest.mark.usefixtures("site")
def test_a_manual_transaction_without_the_outbox_loses_no_task(jobs):
    transaction.set_autocommit(False)
    with transaction.atomic():
        result = jobs.echo.enqueue()
    transaction.commit()
    assert jobs.echo.get_result(result.id).status == "READY"


def run_next(site, db):
    """Run one delivery in this process, and return its outcome unless it was erased."""
    topic = f"{site.prefix}.default"
    runner = import_module("chronosdb.contrib.django.runner").Runner(site.backend, "test")
    with db.consume(topic, group="django", mode="shared") as events, events.receive(20) as event:
        runner.run_task(event)
    story = db.story(topic, event.message_id)
    return story and story.of("django")


@pytest.mark.parametrize("limits", [{}, {"max_attempts": 1}])
def test_a_failed_task_is_acked_with_its_traceback(jobs, site, db, limits):
    db.create_topic(f"{site.prefix}.default", **limits)
    jobs.flaky.enqueue(1)
    outcome = run_next(site, db)
    assert outcome.state == "acked"
    [failure] = outcome.failures
    assert "raise KeyError(context.attempt)" in failure.traceback
    assert outcome.status == "failed"


def test_a_failed_task_needs_no_nack(jobs, site, db):
    db.create_topic(topic := f"{site.prefix}.default")
    db.create_group(topic, "django")
    db.update_group(topic, "django", history=True)
    jobs.flaky.enqueue(1)
    assert [one.ended_as for one in run_next(site, db).attempts] == ["failed"]


def test_a_failed_task_that_is_delivered_again_has_still_failed(jobs, site, db):
    jobs.flaky.enqueue(1)
    run_next(site, db)
    db.reset_group(f"{site.prefix}.default", "django", to="earliest", force=True)
    outcome = run_next(site, db)
    assert outcome.status == "failed"
    assert outcome.failures[0].error_type == "KeyError"


@pytest.mark.long
def test_a_dead_letter_that_is_retried_has_all_its_attempts(jobs, bare, db, tmp_path):
    topic = f"{bare.prefix}.default"
    with bare.configured(dead_letters=True, max_attempts=2, backoff=0), bare.worker():
        result = jobs.read.enqueue(str(tmp_path / "text"))
        for is_repaired in (False, True):
            [letter] = until(lambda: list(db.dlq.list(topic)))
            assert letter.error_type == "FileNotFoundError"
            assert reaches(result, "FAILED").attempts == 2
            if is_repaired:
                (tmp_path / "text").write_text("found")
            assert db.dlq.retry(topic) == 1
        assert reaches(result, "SUCCESSFUL").return_value == "found"
    assert [one.counts for one in db.story(topic, result.id).of("django").failures] == [
        False,
        True,
    ] * 2


def test_a_failed_task_that_is_delivered_again_is_a_dead_letter_without_a_run(
    jobs, bare, db, capsys
):
    topic = f"{bare.prefix}.default"
    with bare.configured(dead_letters=True):
        result = jobs.flaky.enqueue(1)
        run_next(bare, db)
        until(lambda: db.group(topic, "django").lag == 0)
        db.reset_group(topic, "django", to="earliest", force=True)
        run_next(bare, db)
    until(lambda: db.story(topic, result.id).of("django").state == "dead")
    assert capsys.readouterr().out.count("signal started") == 1


@pytest.mark.long
@pytest.mark.parametrize(
    "config",
    [
        {"loggers": {"shop": {"handlers": ["out"]}}},
        {"root": {"handlers": ["out"]}},
        {"loggers": {FRAMEWORK: {"level": "CRITICAL"}}},
        soak({"loggers": {FRAMEWORK: {"handlers": ["null"]}}}),
        soak({"root": {"handlers": ["out"]}, "disable_existing_loggers": True}),
        soak(None),
    ],
)
def test_a_failure_is_logged_once(jobs, site, config):
    handlers = {"out": {"class": "logging.StreamHandler"}, "null": {"class": "logging.NullHandler"}}
    base = {"version": 1, "disable_existing_loggers": False, "handlers": handlers}
    with (site.directory / "settings.py").open("a") as file:
        file.write(f"LOGGING = {config and base | config}")
    with site.worker() as worker:
        result = jobs.flaky.enqueue(1)
        finished(jobs.echo.enqueue())
        assert worker.output.count(f"{result.id} path={jobs.flaky.module_path} state=FAILED") == 1
        assert worker.output.count("KeyError: 1") == 1


@pytest.mark.long
@pytest.mark.parametrize("timeout", ["60", "3"])
def test_a_task_waits_for_its_database(jobs, bare, db, tmp_path, timeout):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "volume/db")}
    with (
        bare.configured(database),
        bare.worker("--timeout", timeout),
    ):
        result = jobs.query.enqueue()
        until(lambda: db.story(f"{bare.prefix}.default", result.id).of("django").failures)
        assert not db.story(f"{bare.prefix}.default", result.id).of("django").failures[0].counts
        (tmp_path / "volume").mkdir()
        assert finished(result).return_value == 7
    assert result.attempts == 1


@pytest.mark.long
def test_a_task_that_an_outage_breaks_runs_again(jobs, bare, db, tmp_path):
    (volume := tmp_path / "volume").mkdir()
    with bare.configured(database_at(f"sqlite:///{volume}/db")):
        result = jobs.query_after_moving.enqueue(str(volume))
        with bare.worker():
            until(
                lambda: (
                    (own := db.story(f"{bare.prefix}.default", result.id).of("django"))
                    and own.failures
                )
            )
            volume.mkdir()
            assert finished(result).return_value == 7


def test_a_sql_error_fails_its_task_while_the_database_answers(jobs, site, db):
    result = jobs.query.enqueue("SELECT missing")
    run_next(site, db)
    assert finished(result).errors[0].exception_class is OperationalError


@pytest.mark.long
@pytest.mark.parametrize(
    ("database", "options"),
    [
        ({"ENGINE": "django.db.backends.dummy"}, {}),
        (database_at("sqlite:///missing/db"), {"wait_for_databases": []}),
    ],
    ids=["no database", "no wait"],
)
def test_a_task_can_run_without_a_database(jobs, bare, database, options):
    with bare.configured(database, **options), bare.worker():
        assert finished(jobs.echo.enqueue()).status == "SUCCESSFUL"


@pytest.mark.long
def test_a_worker_waits_for_its_node_and_its_table(jobs, bare, tmp_path):
    bare.server = f"127.0.0.1:{free_port()}"
    with bare.configured(outbox=True), bare.worker("--wait", "90") as worker:
        until(lambda: "waiting to start" in worker.output)
        with running_node(tmp_path / "node", "--listen", bare.server):
            until(lambda: "the outbox table is missing" in worker.output)
            call_command("migrate", verbosity=0)
            assert finished(jobs.echo.enqueue()).status == "SUCCESSFUL"


@pytest.mark.long
@pytest.mark.parametrize(("wait", "code"), [("2", 1), ("90", 0)], ids=["in time", "by a signal"])
def test_the_wait_ends(bare, wait, code):
    bare.server = f"127.0.0.1:{free_port()}"
    with bare.configured(), bare.worker("--wait", wait) as worker:
        if not code:
            until(lambda: "waiting to start" in worker.output)
            worker.process.terminate()
        assert worker.process.wait(30) == code
        assert bare.server in worker.output


@pytest.mark.usefixtures("jobs")
def test_an_old_backport_is_refused_with_the_version_that_is_needed(monkeypatch):
    monkeypatch.setitem(sys.modules, "django.tasks", None)
    monkeypatch.setattr("django_tasks.base.TaskResultStatus", Enum("Old", "SUCCEEDED"))
    with pytest.raises(ImproperlyConfigured, match=r"django-tasks>=0\.12"):
        import_module("chronosdb.contrib.django.frameworks")._available()


def test_a_task_that_fails_while_its_result_is_read_has_its_own_error(jobs, bare, db, monkeypatch):
    def story_after_the_run(result_id):
        run_next(bare, db)
        until(lambda: story(result_id).of("django").state == "dead")
        return story(result_id)

    with bare.configured(dead_letters=True):
        story = bare.backend._story
        monkeypatch.setattr(bare.backend, "_story", story_after_the_run)
        result = bare.backend.get_result(jobs.flaky.enqueue(1).id)
    assert [one.exception_class for one in result.errors] == [KeyError]


KEY = "tests.contrib.django_jobs.tenant_of"


@pytest.mark.parametrize("options", [{}, {"lean_results": True}, {"dead_letters": True}], ids=str)
@pytest.mark.parametrize("name_of_task", ["echo", "read"], ids=["succeeded", "failed"])
def test_an_erasure_removes_the_results_of_its_key(jobs, bare, db, options, name_of_task):
    with bare.configured(key=KEY, **options):
        erased, kept = [getattr(jobs, name_of_task).enqueue(tenant=one) for one in (7, 8)]
        for result in (erased, kept):
            run_next(bare, db)
            finished(result)
        bare.backend.erase(7)
        with does_not_exist():
            erased.refresh()
        assert bare.backend.get_result(kept.id).kwargs == {"tenant": 8}


@pytest.mark.usefixtures("jobs")
def test_an_erasure_fails_if_tasks_have_no_keys(bare):
    with bare.configured(), pytest.raises(ImproperlyConfigured, match="the option 'key'"):
        bare.backend.erase(7)


def test_an_erasure_reaches_a_waiting_task_of_any_queue(jobs, bare):
    with bare.configured(key=KEY):
        result = jobs.echo.using(queue_name="mail: é", priority=1).enqueue(tenant=7)
        bare.backend.erase(7)
        with does_not_exist():
            result.refresh()


def test_a_task_that_is_erased_while_it_runs_leaves_no_result(jobs, bare, db, capsys):
    with bare.configured(key=KEY):
        result = jobs.erase_tenant.enqueue(tenant=7)
        run_next(bare, db)
        with does_not_exist():
            result.refresh()
    assert f"signal finished {result.id} SUCCESSFUL" in capsys.readouterr().out


@pytest.mark.long
def test_a_result_that_was_stored_without_a_key_is_finished_in_its_place(jobs, bare, db):
    db.create_topic(results := f"{bare.prefix}_results", 4)
    with bare.configured(key=KEY):
        for tenant in range(8):
            result = jobs.echo.enqueue(tenant=tenant)
            record = db.get(f"{bare.prefix}.default", result.id).payload
            db.publish(results, record, message_id=result.id)
            run_next(bare, db)
            assert finished(result).status == "SUCCESSFUL"
