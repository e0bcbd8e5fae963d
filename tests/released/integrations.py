"""What waits outside the nodes' own formats: tasks of Celery and Django, and rows of the SQL outbox."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from chronosdb.client import sync
from tests.released.compare import Facts
from tests.released.nodes import (
    FAR_MS,
    MODULES,
    PATIENCE,
    SCRIPTS,
    SPARE,
    Site,
    absent,
    started,
    wait_for,
)

#: The extras that have an application in `apps`. Their topics and groups begin with these names.
TOPICS = ("celery", "django")
#: A file of the site, recorded beside the data directories and beside the backup.
OUTBOX = "shop.sqlite3"
_CALL = """
import json, pathlib, sys, {0}_shop as shop
pathlib.Path("{0}.json").write_text(json.dumps(shop.{1}(sys.argv[1])))
"""


def used(site: Site, given: Facts) -> Facts:
    """Workers run each waiting task once, and the relay sends each row once."""
    extras = [extra for extra in TOPICS if extra not in absent()]
    with sync.connect(site.address(), **site.login()) as db, ExitStack() as stack:
        finishes = [stack.enter_context(working(site, db, extra, given)) for extra in extras]
        found = _outbox(site, db)
        if "recurring" in given:
            wait_for("a task of the outbox", lambda: list(db.replay("invoices")))
            tasks = [[e.message_id, e.payload, e.meta] for e in db.replay("invoices")]
            found["outbox of celery"] = [tasks, [one.name for one in db.groups("invoices")]]
        for finish in finishes:
            found |= finish()
        if given["level"] >= 4:
            layout = db.topic("invoices").partitions, db.group("invoices", "celery").mode
            rows = [
                [e.message_id, e.payload, e.schedule_ts < FAR_MS] for e in db.pending("digests")
            ]
            found |= {"layout of the outbox's queue": layout, "bursts of the outbox": rows}
            waiting = [[e.key, e.meta["task"], e.schedule_ts] for e in db.pending("celery-tenants")]
            found["ran by celery, waiting"] = waiting
        if given["level"] >= 5:
            wait_for("a row of the outbox", lambda: db.count_pending("summaries"))
            rows = [[e.message_id, e.payload] for e in db.pending("summaries")]
            found["publish outbox until started"] = rows
            wait_for("a routed task", lambda: list(db.replay("audits")))
            found["ran by celery, routed"] = [[e.payload, e.meta] for e in db.replay("audits")]
        own = [one for one in db.schedules.list() if one.name.startswith("django")]
        found["ran by django, recurring"] = [[one.name, one.paused] for one in own]
        return found


def call(site: Site, extra: str, given: Facts, function: str, argument: str) -> Any:
    """A function of an application. `enqueue` returns the ids of the tasks that have results."""
    with _application(site, extra, given, function, argument) as process:
        assert process.wait(PATIENCE) == 0
        return json.loads((site.folder / f"{extra}.json").read_text())


@contextmanager
def working(
    site: Site, db: sync.SyncClient, extra: str, given: Facts
) -> Iterator[Callable[[], Facts]]:
    """A worker, and a function that ends it once no task is due, and returns what it has seen."""

    def idle() -> bool:
        topics = [one.name for one in db.topics() if one.name.startswith(extra)]
        return not any(group.lag or group.unknown for one in topics for group in db.groups(one))

    def finish() -> Facts:
        # Twice, because a task may enqueue another in a topic that was asked before.
        wait_for(f"the tasks of {extra}", lambda: process.poll() is not None or (idle() and idle()))
        process.terminate()
        assert process.wait(PATIENCE) == 0
        return json.loads((site.folder / f"{extra}.json").read_text())

    with _application(site, extra, given, "work", " ".join(given["tasks"])) as process:
        yield finish


def _outbox(site: Site, db: sync.SyncClient) -> Facts:
    dsn = ["--dsn", f"sqlite:///{OUTBOX}"]

    def status() -> Facts:
        code, lines, errors = site.run("outbox", "status", *dsn)
        assert code == 0, errors
        return json.loads(lines[0])

    before = status()
    parked = [[row["verb"], row["topic"], row["message_id"]] for row in before["parked_rows"]]
    db.create_topic("missing")
    site.chronos("outbox", "retry", *dsn)
    with _process(site, [SCRIPTS / "chronos", *site.options(), "outbox", "run", *dsn], "") as relay:
        wait_for("the relay", lambda: relay.poll() is not None or not status()["waiting"])
        assert relay.poll() is None
        assert not status()["parked"]
    wait_for("the parked row", lambda: db.get("missing", "parked"))
    wait_for("the last row", lambda: list(db.replay("reminders", by="fired")))
    rows = [
        [e.message_id, e.state, e.payload, e.key, e.meta, e.expires_ts]
        + ([] if e.state == "fired" else [e.latest_schedule_ts])
        for topic in ("reminders", "missing")
        for e in db.replay(topic)
    ]
    return {"outbox": [before["waiting"], parked], "publish outbox": rows}


def _application(site: Site, extra: str, given: Facts, function: str, argument: str) -> Any:
    shutil.copyfile(
        Path(__file__).parent / "apps" / f"{extra}_shop.py",
        site.folder / MODULES / f"{extra}_shop.py",
    )
    command = [sys.executable, "-c", _CALL.format(extra, function), argument]
    token = given["tokens"].get(extra, site.token)
    variables = {"RECURRING": given.get("recurring", ""), "LEVEL": str(given["level"])}
    return _process(site, command, token, **variables, NO_NODE=site.address(SPARE))


@contextmanager
def _process(
    site: Site, command: list[Any], token: str, **variables: str
) -> Iterator[subprocess.Popen[bytes]]:
    variables |= {"CHRONOS_SERVER": site.address(), "CHRONOS_TOKEN": token}
    with TemporaryFile("a+") as log:
        try:
            with started(site, command, log, **variables, PATIENCE=str(PATIENCE)) as process:
                yield process
        except Exception as error:
            log.seek(0)
            error.add_note("A process's last lines:\n" + "".join(log.readlines()[-12:]))
            raise
