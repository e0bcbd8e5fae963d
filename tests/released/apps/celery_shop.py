"""A Celery application. Recorded tasks name this module and its tasks, so none is renamed."""

import datetime as dt
import os
import socket
import sqlite3
from contextlib import closing, suppress
from typing import Any
from unittest.mock import patch

socket.gethostname = lambda: "shop-1"  # Messages name their origin.

from celery import Celery, schedules  # noqa: E402
from kombu import Exchange, Queue  # noqa: E402
from kombu.utils.imports import symbol_by_name  # noqa: E402

app = Celery("shop")
app.conf.broker_url = "chronos://:{CHRONOS_TOKEN}@{CHRONOS_SERVER}?timeout={PATIENCE}s".format_map(
    os.environ
)
#: The names of the entries for beat. The first releases have none.
RECURRING = os.environ["RECURRING"].split()
#: Whether the data is of a release that has keys, fair queues, and beat's owners and rosters.
HAS_TENANTS = int(os.environ["LEVEL"]) >= 4
#: Whether it also has a task that the relay must route, and a schedule with a clock of its own.
HAS_ROUTES = int(os.environ["LEVEL"]) >= 5
if HAS_TENANTS:
    app.conf.broker_transport_options = {
        "fair": {"celery-tenants": True, "invoices": True},
        "partitions": {"celery-tenants": 2, "invoices": 2},
    }
TENANT: dict[str, Any] = {"queue": "celery-tenants", "headers": {"chronos_key": "acme"}}
FAR = dt.datetime(2090, 1, 1, tzinfo=dt.UTC)
ran: list[Any] = []


@app.task(acks_late=True, bind=True)
def remind(self: Any, order: str, **more: Any) -> None:
    ran.append([order, more, self.request.id])


@app.task(bind=True)
def bill(self: Any, order: str) -> None:
    ran.append([order, {}, self.request.id])


def enqueue(era: str) -> list[str]:
    kinds: dict[str, dict[str, Any]] = {
        "plain": {"kwargs": {"text": "grüß", "list": [1, None]}},
        "compressed": {"compression": "zlib"},
        "less-urgent": {"priority": 3},
        "delayed": {"countdown": 1},
        "far": {"eta": FAR},
        "revoked": {"eta": FAR},
        "chained": {"link": remind.si(f"linked-{era}").set(task_id=f"link-{era}")},
    }
    for kind, options in kinds.items():
        remind.apply_async([f"{kind}-{era}"], task_id=f"task-{kind}-{era}", **options)
    app.control.revoke(f"task-revoked-{era}")
    if HAS_TENANTS:
        remind.apply_async([f"tenant-{era}"], task_id=f"task-tenant-{era}", **TENANT)
        for task in (remind, bill):  # The second gets another event id.
            task.apply_async(["far"], task_id=f"task-shared-{era}", eta=FAR, **TENANT)
    _beat(hours=int(era == "new"))
    return []


def enqueue_with_rows(path: str) -> None:
    """For a queue that exists, for one that the relay must create, and for an exchange."""
    from chronosdb.contrib.celery import through_outbox  # noqa: PLC0415

    with closing(sqlite3.connect(path)) as sql, sql, through_outbox(sql):
        for queue in ("celery", "invoices"):
            remind.apply_async([f"committed-{queue}"], queue=queue)
        if HAS_ROUTES:
            url = f"chronos://{os.environ['NO_NODE']}"
            cut_off = Celery("cut off", broker=url, set_as_current=False)
            cut_off.conf.task_queues = [Queue("audits", Exchange("orders", "topic"), "order.*")]
            cut_off.send_task(bill.name, ["routed"], queue="audits", routing_key="order.paid")


def _beat(hours: int) -> None:
    """One turn of a new beat process. It sends a task only if it finds the turn before."""
    entries = {name: (remind, name) for name in RECURRING}
    if HAS_TENANTS and hours != 1:  # It is forgotten, because one turn lacks it.
        entries["dropped"] = remind, "dropped"
    if entries:
        _turn(app, entries, hours)
    if HAS_TENANTS:  # Another application, whose entry has the same name.
        _turn(
            Celery("twin", broker=app.conf.broker_url, set_as_current=False),
            {"nightly": (bill, "twin")},
            hours,
        )
    if HAS_ROUTES:
        abroad = Celery("abroad", broker=app.conf.broker_url, set_as_current=False)
        hourly = schedules.schedule(3600, nowfun=lambda: FAR + dt.timedelta(days=7, hours=hours))
        _turn(abroad, {"own clock": (bill, "own-clock")}, hours, hourly)


def _turn(
    application: Celery, entries: dict[str, tuple[Any, str]], hours: int, schedule: Any = 3600
) -> None:
    application.conf.beat_schedule = {
        name: {"task": task.name, "schedule": schedule, "args": [f"{order}-{hours}"]}
        for name, (task, order) in entries.items()
    }
    application.conf.result_expires = None  # or Celery adds an entry of its own
    with patch.object(application, "now", lambda: FAR + dt.timedelta(hours=hours, seconds=1)):
        scheduler = symbol_by_name("chronosdb.contrib.celery:Scheduler")(application)
        while scheduler.tick() < 60:  # It asks for a further turn at once, or after an error.
            pass


def work(_ids: str) -> dict[str, Any]:
    """Until SIGTERM."""
    _beat(hours=2)
    for era in ("old", "new") if HAS_TENANTS else ():  # Each replaces the one that waits.
        later = FAR + dt.timedelta(hours=1)
        bill.apply_async(["later"], task_id=f"task-shared-{era}", eta=later, **TENANT)
    queues = ["--queues=celery,celery-tenants"] * HAS_TENANTS
    with suppress(SystemExit):
        app.worker_main(["--quiet", "worker", "--pool=solo", "--without-heartbeat", *queues])
    return {"ran by celery": sorted(ran)}
