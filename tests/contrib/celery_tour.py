"""A program that uses each feature of the integration once, through a running worker.

It is a process of its own, so that it can have the same libraries around it as the worker.
"""

import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path

from celery import chain, chord, group
from celery.exceptions import TaskRevokedError
from celery_app import app

from chronosdb.client.sync import connect
from chronosdb.contrib import outbox
from chronosdb.contrib.celery import through_outbox
from chronosdb.contrib.outbox.dsn import open_table
from chronosdb.contrib.outbox.relay import Relay

tasks = app.tasks
record = tasks["record"]


def until(condition):
    deadline_s = time.monotonic() + 40
    while not (found := condition()):
        assert time.monotonic() < deadline_s, "timed out"
        time.sleep(0.02)
    return found


def wait_for(label, runs=1):
    """Wait for a task's runs. Its result may not tell: Celery can store RETRY after a quick SUCCESS."""
    until(lambda: Path("runs").read_text().count(f'"{label}"') >= runs)


def result_of(result):
    return result.get(timeout=40, interval=0.02)


def replacing(_db, _topic):
    record.apply_async(["replaced"], countdown=3600, task_id="own")
    record.apply_async(["replacement"], countdown=0.1, task_id="own")
    wait_for("replacement")


def retries_keep_their_key(db, topic):
    tasks["flaky"].apply_async(["flaky", 0.05], headers={"chronos_key": "ann"})
    wait_for("flaky", 3)
    assert len(list(db.replay(topic, key="ann"))) == 3


def canvas(_db, _topic):
    total = tasks["total"]
    header = group(total.s(n, 1) for n in range(3))
    assert result_of(chain(chord(header, total.s()), total.s(100))()) == 106


def exchanges(_db, _topic):
    record.apply_async(["mail"], queue="mail", routing_key="mail.sent")
    record.apply_async(["all"], queue="everybody")


def revoking(_db, _topic):
    result = record.apply_async(["revoked"], countdown=3600)
    result.revoke()
    until(result.ready)
    assert isinstance(result.result, TaskRevokedError)


def transactions(db, _topic):
    with closing(sqlite3.connect("sender.db")) as sql:
        outbox.create_table(sql)
        for label, end in [("rolled back", sql.rollback), ("committed", sql.commit)]:
            with through_outbox(sql):
                record.delay(label)
            end()
    with open_table("sqlite:///sender.db") as table:
        relay = Relay(db)
        while relay.step(table):
            pass


def continuations(_db, _topic):
    for way in ("retry", "task", "chain", "group", "chord", "nested"):
        tasks["transactional"].delay(way)
        wait_for(way)
    tasks["broken"].apply_async(link_error=tasks["refund"].s())
    wait_for("refund")


def main(address, topic):
    with connect(address) as db:
        for scenario in (
            replacing,
            retries_keep_their_key,
            canvas,
            exchanges,
            revoking,
            transactions,
            continuations,
        ):
            scenario(db, topic)
    assert app.control.ping(limit=1, timeout=20)


if __name__ == "__main__":
    main(*sys.argv[1:])
