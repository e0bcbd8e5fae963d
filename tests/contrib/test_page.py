"""The examples of docs/django.md, outbox.md and tracing.md, and Django's of testing.md, run as printed."""

import json
import re
import shlex
import sqlite3
from contextlib import closing
from textwrap import indent

import pytest
import trio

from chronosdb.client import connect
from chronosdb.contrib.outbox.dsn import open_table
from tests.contrib.conftest import running_node
from tests.contrib.django_site import FRAMEWORK, database_at, write_site
from tests.contrib.outbox_support import committed
from tests.process.harness import free_port, http_get
from tests.process.programs import Program
from tests.support.waiting import until
from tests.tidy.doc_runner import ADDRESS, Step, steps
from tests.tidy.repository import read

_AGE = re.compile(r"[\d.]+ s$", re.MULTILINE)

_SDK = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

trace.set_tracer_provider(provider := TracerProvider())
provider.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter()))
"""
_REQUEST = """
import shop
from opentelemetry import trace

with trace.get_tracer("shop").start_as_current_span("request"):
    shop.place(7)
"""


def blocks(page: str) -> list[Step]:
    return list(steps(read(f"docs/{page}.md")))


@pytest.mark.soak
async def test_the_django_example_runs_with_tracing(server, tmp_path):
    settings, migrate, tasks, command, recurring = blocks("django")
    tracing, *_ = blocks("tracing")
    apps = ["django_tasks"] * (FRAMEWORK == "django_tasks")
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}
    write_site(tmp_path, {"INSTALLED_APPS": apps, "DATABASES": {"default": database}})
    with (tmp_path / "settings.py").open("a") as file:
        file.write(settings.body.replace(ADDRESS, server) + recurring.body + tracing.body + _SDK)
    (tmp_path / "shop.py").write_text(tasks.body.replace("django.tasks", FRAMEWORK))
    with Program(tmp_path, "", *shlex.split(migrate.body)) as migration:
        await migration.exits()
    place = ["python", "manage.py", "shell", "-c", _REQUEST]
    with (
        Program(tmp_path, "", *place) as application,
        Program(tmp_path, "", *shlex.split(command.body)) as worker,
    ):
        await application.exits()
        assert command.output
        await worker.prints(command.output)
        await worker.stop()
        async with connect(server) as db:
            assert [one.name async for one in db.schedules.list()] == [
                "django.nightly",
                "django.often",
            ]
            now, _ = [
                event async for event in db.replay("django.default") if "traceparent" in event.meta
            ]

            async def returned():
                return (await db.get("django_results", now.message_id)).json()["return_value"]

            # The result reaches its topic only after the worker's transaction has returned.
            assert await until(returned) == "reminded of order 7"
            assert await db.count_pending("django.default", start=now.schedule_ts + 10**9) == 1
        producer = now.meta["traceparent"].split("-")[2]
        assert producer in application.output
        assert producer in worker.output.partition('"name": "process django.default"')[2]


@pytest.mark.soak
async def test_the_outbox_example_runs(server, tmp_path, monkeypatch):
    init, program, status, run, *_ = blocks("outbox")
    monkeypatch.setenv("CHRONOS_OUTBOX_DSN", "sqlite:///shop.db")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as sql:
        sql.execute("CREATE TABLE orders (id, paid)")
    async with connect(server) as db:
        await db.create_topic("reminders")
        for message_id in ("unpaid-7", "renewal-7"):
            await db.publish("reminders", message_id, message_id=message_id, after="1h")
        for words in (shlex.split(init.body), ["python", "-c", program.body]):
            with Program(tmp_path, server, *words) as step:
                await step.exits()
        with Program(tmp_path, server, *shlex.split(status.body)) as step:
            await step.exits()
            assert _AGE.sub("", step.output) == _AGE.sub("", status.output)
        with Program(tmp_path, server, *shlex.split(run.body)) as relay, trio.fail_after(30):
            while (await db.get("reminders", "unpaid-7")).state == "pending":  # noqa: ASYNC110
                await trio.sleep(0.02)
            await relay.stop()
        pending = [event.payload async for event in db.pending("reminders")]
    assert pending == [b'{"order":7}', b"renewal-7"]


def output_of(directory, *words):
    with Program(directory, "", *words) as program:
        assert program.process.wait(120) == 0, program.output
        return program.output


def start_project(directory, server, dsn=None, **options):
    """Follow the Django guide in a project from `startproject`, and place one order."""
    settings, migrate, tasks, *_ = blocks("django")
    output_of(directory, "django-admin", "startproject", "store", ".")
    with (directory / "store/settings.py").open("a") as file:
        if FRAMEWORK == "django_tasks":
            file.write("INSTALLED_APPS += ['django_tasks']\n")
        if dsn:
            file.write(f"DATABASES['default'] = {database_at(dsn)}\n")
        file.write(settings.body.replace(ADDRESS, server))
        file.write(f"TASKS['default']['OPTIONS'] |= {options}\n")
    (directory / "shop.py").write_text(tasks.body.replace("django.tasks", FRAMEWORK))
    output_of(directory, *shlex.split(migrate.body))
    place = "import shop, django.db; django.db.transaction.atomic(shop.place)(7)"
    output_of(directory, "python", "manage.py", "shell", "-c", place)


_REQUESTS = """
import shop, time
from django.contrib.auth.models import Group
from django.db import transaction

for _ in range(150):
    with transaction.atomic():
        number = Group.objects.count()
        time.sleep(0.005)
        shop.place(Group.objects.create(name=number).pk)
    time.sleep(0.01)
"""


@pytest.mark.long
async def test_no_request_fails_beside_a_worker_on_the_default_database(tmp_path):
    command = blocks("django")[3]
    with running_node(tmp_path / "node") as server:
        start_project(tmp_path, server)
        with Program(tmp_path, "", *shlex.split(command.body)) as worker:
            await worker.prints(command.output)
            output_of(tmp_path, "python", "manage.py", "shell", "-c", _REQUESTS)
            await worker.prints(command.output, 151)
            assert "transaction_mode" not in worker.output


@pytest.mark.long
async def test_autoscaling_starts_from_zero_workers(tmp_path, postgresql, monkeypatch):
    async def lag():
        _, text = await http_get(http, "/api/v1/topics/django.default/groups")
        return [one["lag"] for one in json.loads(text).get("groups", ()) if one["lag"]]

    [relay] = [one.body for one in blocks("queues") if "outbox run" in one.body]
    words = shlex.split(relay.replace("0.0.0.0:9464", f"127.0.0.1:{free_port()}"))
    command = blocks("django")[3]
    monkeypatch.setenv("CHRONOS_OUTBOX_DSN", postgresql)
    with running_node(tmp_path / "node", "--http", http := f"127.0.0.1:{free_port()}") as server:
        start_project(tmp_path, server, postgresql)
        with Program(tmp_path, server, *words):
            assert await until(lag) == [1]
            with Program(tmp_path, "", *shlex.split(command.body)) as worker:
                await worker.prints(command.output)
                await worker.stop()
            assert await lag() == []


_MORE_TESTS = """
    def test_tasks_share_the_database_of_the_test(self):
        Group.objects.create(name="only here")
        results = [count_groups.enqueue() for _ in range(8)] + [shop.remind.enqueue()]
        self.assertEqual(self.run_tasks(), 17)
        for result in results:
            result.refresh()
        self.assertEqual(results.pop().status, "FAILED")
        self.assertEqual({one.return_value for one in results}, {1})

    def test_a_task_that_is_left_reaches_no_other_test(self):
        Group.objects.create(name="only here")
        shop.place(8)

    def test_a_sql_error_fails_only_its_task(self):
        results = [add_group.enqueue(name) for name in "aab"] + [run_bad_sql.enqueue()]
        self.assertEqual(self.run_tasks(), 4)
        states = [one.refresh() or one.status for one in results]
        self.assertEqual(states, ["SUCCESSFUL", "FAILED", "SUCCESSFUL", "FAILED"])
        self.assertEqual(Group.objects.count(), 2)

    def test_a_tasks_commit_callback_runs_once(self):
        with TestCase.captureOnCommitCallbacks(execute=True):
            remind_on_commit.enqueue()
            self.assertEqual(self.run_tasks(), 2)
        self.assertEqual(self.run_tasks(), 0)

from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.test import TransactionTestCase

@shop.task
def add_group(name):
    Group.objects.create(name=name)

@shop.task
def run_bad_sql():
    connection.cursor().execute("SELECT missing")

@shop.task
def remind_on_commit():
    with transaction.atomic(durable=True):
        transaction.on_commit(lambda: shop.remind.enqueue(1))

@shop.task
def count_groups():
    shop.remind.using(priority=1).enqueue(1)
    return Group.objects.count()

own = {name: one for name, one in vars(OrderTest).items() if name[0] != "_"}
Committing = type("Committing", (TransactionTestCase,), own)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("dsn", "options"),
    [("sqlite", {"outbox": True}), ("postgresql", {"outbox": True}), ("postgresql", {})],
    indirect=["dsn"],
)
def test_a_test_case_runs_its_own_tasks_and_none_of_development(tmp_path, dsn, options):
    [example] = [one.body for one in blocks("testing") if "TestCase" in one.body]
    start_project(tmp_path, f"127.0.0.1:{free_port()}", dsn, **options)
    (tmp_path / "test_shop.py").write_text(example + _MORE_TESTS)
    assert "Ran 10 tests" in output_of(tmp_path, "python", "manage.py", "test")
    with open_table(dsn) as table:
        assert table.backlog().waiting == 2


@pytest.mark.long
def test_alembic_creates_the_table_and_keeps_it(tmp_path, dsn):
    def edit(name, pattern, text):
        changed, count = re.subn(pattern, text, (tmp_path / name).read_text())
        assert count == 1
        (tmp_path / name).write_text(changed)

    *_, migration, configure = blocks("outbox")
    url = dsn.replace("postgresql:", "postgresql+psycopg:")
    output_of(tmp_path, "alembic", "init", "db")
    edit("alembic.ini", "sqlalchemy.url = .*", f"sqlalchemy.url = {url}")
    edit(
        "db/env.py",
        "target_metadata = None",
        "import sqlalchemy\ntarget_metadata = sqlalchemy.MetaData()",
    )
    edit("db/env.py", r" +context.configure\(\s*connection[^)]*\)", indent(configure.body, " " * 8))
    (tmp_path / "db/versions/a.py").write_text(
        f"{migration.body}\nrevision, down_revision = 'a', None"
    )
    script = output_of(tmp_path, "alembic", "upgrade", "head", "--sql")
    with committed(dsn) as sql:
        getattr(sql, "executescript", sql.execute)(re.sub("(?m)^INFO.*", "", script))
        sql.execute("DROP TABLE chronos_outbox")
        sql.execute("DROP TABLE alembic_version")
    output_of(tmp_path, "alembic", "upgrade", "head")
    output_of(tmp_path, "alembic", "revision", "--autogenerate")
    output_of(tmp_path, "alembic", "upgrade", "head")
    with open_table(dsn) as table:
        assert table.exists()
