"""The commands of docs/moving.md, against real brokers and a real database."""

from __future__ import annotations

import datetime as dt
import os
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from chronosdb.client.sync import connect
from tests.contrib.celery_brokers import RABBITMQ, Rabbit, redis_server
from tests.contrib.celery_support import Site, close_clients, until
from tests.tidy.doc_runner import steps
from tests.tidy.repository import read

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]

SAVE, MOVE_IN, MOVE_OUT, IMPORT = (step.body for step in steps(read("docs/moving.md")))
NEXT_YEAR = dt.datetime.now(dt.UTC).replace(microsecond=0) + dt.timedelta(days=365)
NEXT_YEAR_MS = int(NEXT_YEAR.timestamp()) * 1000
needs_redis = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")


def run(command, environment, directory=None, *, fails=False):
    """Run a command of the guide, and return its standard error."""
    command = command.replace("-A shop", "-A celery_app").replace("--timeout 5", "--timeout 2")
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    shell = ["bash", "-euo", "pipefail", "-c", command]
    done = subprocess.run(
        shell, env=environment, cwd=directory, stderr=subprocess.PIPE, check=False, timeout=60
    )
    assert bool(done.returncode) == fails, done.stderr
    return done.stderr.decode()


@contextmanager
def sites(old_url, new_url, directory):
    """Yield one application on both brokers. Their workers write to the same file."""
    options = {"task_queues": None, "task_ignore_result": True}
    with connect(new_url.split("/")[2]) as db:
        old, new = (Site(url, directory, **options) for url in (old_url, new_url))
        try:
            yield old, new, db, new.environment | {"OLD_BROKER": old_url, "NEW_BROKER": new_url}
        finally:
            old.app.close()
            close_clients()


@contextmanager
def rabbitmq_server(directory):
    with Rabbit(directory / "rabbit", 1).running() as broker:
        yield broker.url


@pytest.mark.soak
@pytest.mark.parametrize(
    "broker",
    [
        pytest.param(redis_server, marks=needs_redis),
        pytest.param(
            rabbitmq_server,
            marks=pytest.mark.skipif(not RABBITMQ.exists(), reason="needs RabbitMQ"),
        ),
    ],
)
def test_tasks_move_in_from_queues_and_workers_while_producers_go_on(
    broker, server, name, tmp_path
):
    with (
        broker(tmp_path) as url,
        sites(url, f"chronos://{server}/{name}", tmp_path) as (old, new, db, environment),
        new.worker("solo", name="new"),
    ):
        with old.worker("solo", "--without-mingle", "--without-gossip", name="old") as worker:
            old.send("record", "held", eta=NEXT_YEAR, task_id="held")
            old.send("record", "before")
            new.send("record", "switched")
            until(lambda: {"before", "switched"} <= set(old.labels()))
            worker.terminate()
            assert worker.wait(40) == 0
        due_s = time.time() + 8
        old.send("record", "soon", eta=dt.datetime.fromtimestamp(due_s, dt.UTC))
        old.send("record", "queued", eta=NEXT_YEAR, task_id="queued", priority=3)
        old.send("record", "due")
        run(MOVE_IN, environment, tmp_path)
        old.send("record", "straggler")
        run(MOVE_IN, environment, tmp_path)
        expected = ["before", "due", "soon", "straggler", "switched"]
        until(lambda: set(new.labels()) >= set(expected))
        assert sorted(new.labels()) == expected
        assert new.times("soon")[0] >= due_s
        for topic, task in ((f"{name}.celery", "held"), (f"{name}.celery__p3", "queued")):
            found = [(one.message_id, one.schedule_ts) for one in db.pending(topic)]
            assert found == [(task, NEXT_YEAR_MS)]


@pytest.mark.long
@needs_redis
def test_the_saved_data_has_a_task_that_an_interrupted_move_has_lost(server, name, tmp_path):
    with (
        redis_server(tmp_path) as url,
        sites(url, f"chronos://{server}/{name}", tmp_path) as (old, _, db, environment),
    ):
        for task in ("lost", "moved"):
            old.send("record", task, eta=NEXT_YEAR, task_id=task)
        run(SAVE, environment, tmp_path)
        run('redis-cli -u "$OLD_BROKER" rpop celery', environment)
        run(MOVE_IN, environment, tmp_path)
        (tmp_path / "before.rdb").rename(tmp_path / "dump.rdb")
        with redis_server(tmp_path) as saved:
            run(MOVE_IN, environment | {"OLD_BROKER": saved}, tmp_path)
        assert sorted(one.message_id for one in db.pending(f"{name}.celery")) == ["lost", "moved"]


@pytest.fixture
def leaving(server, name, tmp_path):
    with (
        redis_server(tmp_path) as url,
        sites(url, f"chronos://{server}/{name}", tmp_path) as (old, new, db, environment),
    ):
        new.send("record", "due", task_id="due")
        for task, priority in (("plain", 0), ("low", 9), ("moved", 0), ("revoked", 0)):
            new.send("record", task, eta=NEXT_YEAR, task_id=task, priority=priority)
        db.reschedule(f"{name}.celery", "moved", at=NEXT_YEAR_MS + 1000)
        new.app.control.revoke("revoked")
        yield old, db, environment


def etas_in(site):
    found = []
    with site.app.connection() as connection, connection.SimpleQueue("celery") as queue:
        for _ in range(queue.qsize()):
            (message := queue.get(timeout=10)).ack()
            eta = message.headers["eta"]
            found.append((message.headers["id"], eta and dt.datetime.fromisoformat(eta)))
    return sorted(found)


MOVED_OUT = [
    ("due", None),
    ("low", NEXT_YEAR),
    ("moved", NEXT_YEAR + dt.timedelta(seconds=1)),
    ("plain", NEXT_YEAR),
]


@pytest.mark.long
@needs_redis
def test_delayed_tasks_move_out_with_their_due_times_unless_revoked(leaving, name, tmp_path):
    redis, db, environment = leaving
    run(MOVE_OUT, environment, tmp_path)
    assert etas_in(redis) == MOVED_OUT
    for topic, revoked in ((f"{name}.celery", 1), (f"{name}.celery__p9", 0)):
        assert not db.count_pending(topic)
        assert db.group(topic, "celery").lag == revoked


@pytest.mark.long
@needs_redis
def test_moving_out_warns_of_the_due_tasks_of_a_paused_queue(leaving, name, tmp_path):
    redis, db, environment = leaving
    db.pause_group(f"{name}.celery", "celery")
    assert f"chronos group resume {name}.celery celery" in run(MOVE_OUT, environment, tmp_path)
    db.resume_group(f"{name}.celery", "celery")
    assert "paused" not in run(MOVE_OUT, environment, tmp_path)
    assert etas_in(redis) == MOVED_OUT


@needs_redis
@pytest.mark.soak
def test_without_acks_the_tasks_are_only_copied(leaving, name, tmp_path):
    redis, db, environment = leaving
    run(MOVE_OUT.replace("--ack-messages", ""), environment, tmp_path)
    assert etas_in(redis) == MOVED_OUT
    assert db.count_pending(f"{name}.celery") == 2


@pytest.mark.soak
def test_a_table_is_imported_once_although_rows_are_added_and_changed(server, postgresql):
    import psycopg  # noqa: PLC0415 - slow, and most tests do not need it

    environment = os.environ | {"DATABASE": postgresql, "CHRONOS_SERVER": server}
    with connect(server) as db, psycopg.connect(postgresql, autocommit=True) as sql:
        db.create_topic("reminders")
        sql.execute("create table reminders (id int, send_at timestamptz, body text, sent bool)")
        insert = "insert into reminders values (%s, %s, %s, %s)"
        sql.execute(insert, (1, NEXT_YEAR, "done", True))
        sql.execute(insert, (2, NEXT_YEAR, "two\tlines\n", False))
        sql.execute(insert, (3, NEXT_YEAR - dt.timedelta(days=400), "overdue", False))
        run(IMPORT, environment)
        sql.execute(insert, (4, NEXT_YEAR, "added", False))
        sql.execute("update reminders set body = 'changed' where id = 2")
        in_order = IMPORT.replace("not sent", "not sent order by id")
        assert "skipped 1 rejected line" in run(in_order, environment, fails=True)
        stored = [(one.message_id, one.payload) for one in db.replay("reminders")]
        assert stored == [("2", b"two\tlines\n"), ("3", b"overdue"), ("4", b"added")]
        assert [one.schedule_ts for one in db.pending("reminders")] == [NEXT_YEAR_MS] * 2
