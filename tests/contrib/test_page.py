"""The examples of docs/django.md, outbox.md and tracing.md, run as they are printed."""

from __future__ import annotations

import re
import shlex
import sqlite3
from contextlib import closing

import pytest
import trio

from chronosdb.client import connect
from tests.contrib.django_site import FRAMEWORK, write_site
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
    tracing, _ = blocks("tracing")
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
    init, program, status, run = blocks("outbox")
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


@pytest.mark.soak
async def test_the_tracing_example_prints_the_documented_output(server, tmp_path):
    _, example = blocks("tracing")
    with Program(
        tmp_path, server, "python", "-c", example.body.replace(ADDRESS, server)
    ) as program:
        await program.exits()
        assert program.output == example.output
