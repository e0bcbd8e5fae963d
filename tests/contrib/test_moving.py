"""The commands of docs/moving.md, against real brokers and a real database."""

import datetime as dt
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from celery.contrib.migrate import Filterer, migrate_task, migrate_tasks
from kombu import Connection

from chronosdb.client.sync import connect
from tests.contrib.celery_brokers import RABBITMQ, Rabbit, redis_server
from tests.contrib.celery_support import Site, close_clients
from tests.support.http_api import Api
from tests.support.in_process import broker
from tests.support.waiting import blocking_until as until
from tests.tidy.doc_runner import steps
from tests.tidy.repository import read

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")

GUIDE = read("docs/moving.md")
SAVE, MOVE_IN, CHECK_REDIS, CHECK_RABBITMQ, MOVE_OUT, CHECK_CHRONOSDB, IMPORT = (
    step.body.strip() for step in steps(GUIDE)
)
NEXT_YEAR = dt.datetime.now(dt.UTC).replace(microsecond=0) + dt.timedelta(days=365)
NEXT_YEAR_MS = int(NEXT_YEAR.timestamp()) * 1000
needs_redis = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
needs_rabbitmq = pytest.mark.skipif(not RABBITMQ.exists(), reason="needs RabbitMQ")


def run(command, environment, directory=None, *, fails=False):
    """Run a command of the guide, and return its output."""
    command = command.replace("-A shop", "-A celery_app").replace("--timeout 5", "--timeout 2")
    environment["PATH"] = f"{Path(sys.executable).parent}:{RABBITMQ.parent}:{os.environ['PATH']}"
    shell = ["bash", "-euo", "pipefail", "-c", command]
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run(shell, env=environment, cwd=directory, check=False, timeout=60, **output)
    assert bool(done.returncode) == fails, done.stdout
    return done.stdout


def is_empty(environment):
    """Tell whether the guide's check finds no task on the old broker."""
    if environment["OLD_BROKER"].startswith("redis"):
        return run(CHECK_REDIS, environment).split() == ["0", "0"]
    counts = re.findall(r"\t(\d+)$", run(CHECK_RABBITMQ, environment), re.MULTILINE)
    assert counts
    return set(counts) == {"0"}


def left_in_chronosdb(environment, name):
    """Return the pending tasks plus the lag that the guide's check shows for the default queue."""
    server = {"CHRONOS_SERVER": environment["NEW_BROKER"].split("/")[2]}
    lines = run(CHECK_CHRONOSDB, environment | server).splitlines()
    header, *rows = (line.split("\t") for line in lines[2:])
    own = [row for row in rows if re.fullmatch(rf"{name}\.celery(__p\d+)?", row[0])]
    assert own, lines
    return sum(int(row[header.index(one)]) for row in own for one in ("pending", "lag"))


def pending(db, topic):
    return sorted(one.message_id for one in db.pending(topic))


@contextmanager
def sites(old_url, new_url, directory, **settings):
    """Yield one application on both brokers. Their workers write to the same file."""
    options = {"task_queues": None, "task_ignore_result": True, **settings}
    with connect(new_url.split("/")[2]) as db:
        old, new = (Site(url, directory, **options) for url in (old_url, new_url))
        try:
            yield old, new, db, new.environment | {"OLD_BROKER": old_url, "NEW_BROKER": new_url}
        finally:
            old.app.close()
            close_clients()


@pytest.fixture
def arriving(server, name, tmp_path):
    """Opens `sites` with a new old broker of some kind."""

    @contextmanager
    def opened(kind, **settings):
        with ExitStack() as stack:
            if kind == "redis":
                url = stack.enter_context(redis_server(tmp_path))
                variables = {}
            else:
                rabbit = stack.enter_context(Rabbit(tmp_path / "rabbit", 1).running())
                url = rabbit.url
                variables = rabbit.environment()
            both = sites(url, f"chronos://{server}/{name}", tmp_path, **settings)
            old, new, db, environment = stack.enter_context(both)
            yield old, new, db, environment | variables

    return opened


on_both_brokers = pytest.mark.parametrize(
    "kind",
    [pytest.param("redis", marks=needs_redis), pytest.param("rabbitmq", marks=needs_rabbitmq)],
)
OLD_WORKER = "prefork", "-c", "1", "--without-mingle", "--without-gossip"


def received(site):
    return (site.directory / "log").read_text().count("] received")


@pytest.mark.soak
@on_both_brokers
def test_tasks_move_in_from_queues_and_workers_while_producers_go_on(
    arriving, kind, name, tmp_path
):
    with (
        arriving(kind) as (old, new, db, environment),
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
        until(lambda: not is_empty(environment))
        run(MOVE_IN, environment, tmp_path)
        until(lambda: is_empty(environment))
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


@pytest.mark.soak
@needs_redis
def test_the_named_queues_move_in_and_out(arriving, name, tmp_path):
    option, queues = re.search(r" ?(--queues ([\w,]+))", GUIDE).groups()
    queues = {"celery", *queues.split(",")}
    with arriving("redis") as (old, _, db, environment):
        for queue in queues:
            old.send("record", queue, eta=NEXT_YEAR, task_id=queue, queue=queue)
        run(f"{MOVE_IN} {option}", environment, tmp_path)
        assert is_empty(environment)
        assert all(pending(db, f"{name}.{queue}") == [queue] for queue in queues)
        run(f"{MOVE_OUT} {option}", environment, tmp_path)
        assert set(run(CHECK_REDIS, environment).split()) == {"0", *queues}
        assert not any(pending(db, f"{name}.{queue}") for queue in queues)


@pytest.mark.soak
@on_both_brokers
def test_the_tasks_of_a_killed_worker_move_in(arriving, kind, name, tmp_path):
    options = {"visibility_timeout": 1} if kind == "redis" else {}
    with arriving(kind, broker_transport_options=options) as (old, _, db, environment):
        with old.worker(*OLD_WORKER):
            old.send("record", "held", eta=NEXT_YEAR, task_id="held")
            until(lambda: received(old))
        if kind == "redis":
            run(MOVE_IN, environment, tmp_path)  # This outlasts the visibility timeout.
            assert not is_empty(environment)
            before = received(old)
            with old.worker(*OLD_WORKER) as worker:
                until(lambda: received(old) > before, within_s=120)
                worker.terminate()
                assert worker.wait(40) == 0
        run(MOVE_IN, environment, tmp_path)
        assert pending(db, f"{name}.celery") == ["held"]
        until(lambda: is_empty(environment))


@pytest.mark.soak
@needs_rabbitmq
def test_an_interrupted_move_is_repeated_and_only_a_delayed_task_replaces_its_copy(
    arriving, name, tmp_path
):
    cases = {"delayed": {"eta": NEXT_YEAR}, "retry": {"eta": NEXT_YEAR, "retries": 1}, "due": {}}
    with arriving("rabbitmq") as (old, _, db, environment):
        for label, options in cases.items():
            old.send("record", label, task_id=label, **options)
            run(f"{MOVE_IN} --limit 1", environment, tmp_path)  # It ends before its ack.
            run(MOVE_IN, environment, tmp_path)
        due = [one for one in db.replay(f"{name}.celery") if one.schedule_ts < NEXT_YEAR_MS]
        stored = [*db.pending(f"{name}.celery"), *due]
    tasks = sorted(one.json()["headers"]["id"] for one in stored)
    assert tasks == ["delayed", "due", "due", "retry", "retry"]


@pytest.mark.soak
@needs_redis
def test_a_revoked_task_moves_in_and_is_revoked_again(arriving, name, tmp_path):
    with arriving("redis") as (old, new, db, environment):
        with old.worker(*OLD_WORKER) as worker:
            old.send("record", "revoked", eta=NEXT_YEAR, task_id="revoked")
            until(lambda: received(old))
            assert old.app.control.revoke("revoked", reply=True, limit=1, timeout=20)
            worker.terminate()
            assert worker.wait(40) == 0
        run(MOVE_IN, environment, tmp_path)
        assert pending(db, f"{name}.celery") == ["revoked"]
        new.app.control.revoke("revoked")
        assert pending(db, f"{name}.celery") == []


@pytest.mark.soak
@needs_rabbitmq
def test_the_delayed_tasks_of_quorum_queues_arrive_when_they_are_due(arriving):
    settings = {
        "task_default_queue_type": "quorum",
        "task_default_exchange_type": "topic",  # Celery needs this to delay tasks in the broker.
        "broker_transport_options": {"confirm_publish": True},
        "worker_enable_remote_control": False,
    }
    with arriving("rabbitmq", **settings) as (old, new, _, environment):
        with old.worker(*OLD_WORKER) as worker:  # It declares the queues of delayed tasks.
            worker.terminate()
            assert worker.wait(40) == 0
        old.send("record", "far", countdown=86400)
        until(lambda: not is_empty(environment))
        due_s = time.time() + 3
        old.send("flaky", "near", 0.1, countdown=3)
        urls = environment["OLD_BROKER"], environment["NEW_BROKER"]
        with new.command("migrate", *urls, "--ack-messages", "--forever"), new.worker("solo"):
            until(lambda: len(new.times("near")) == 3)
        assert new.times("near")[0] >= due_s
        assert not new.times("far")


@pytest.mark.soak
@needs_redis
def test_redis_with_transport_options_needs_the_function(arriving, name, tmp_path):
    options = {"global_keyprefix": "shop.", "priority_steps": list(range(10))}
    with arriving("redis", broker_transport_options=options) as (old, _, db, environment):
        old.send("record", "task", eta=NEXT_YEAR, task_id="task", priority=1)
        run(MOVE_IN, environment, tmp_path)
        assert not is_empty(environment)
        with old.app.connection() as source, Connection(environment["NEW_BROKER"]) as target:
            migrate_tasks(source, target, app=old.app, ack_messages=True, timeout=2)
        assert pending(db, f"{name}.celery") == ["task"]
        assert is_empty(environment)


@pytest.mark.soak
@needs_redis
def test_redis_repeats_a_task_that_waits_for_longer_than_the_visibility_timeout(arriving):
    with (
        arriving("redis", broker_transport_options={"visibility_timeout": 1}) as (old, *_),
        old.worker(*OLD_WORKER),
    ):
        old.send("record", "held", eta=NEXT_YEAR)
        until(lambda: received(old))
        with old.worker(*OLD_WORKER, name="two"):
            until(lambda: received(old) > 1, within_s=120)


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
    with db.consume(f"{name}.celery__p9", group="celery", mode="shared") as events:
        db.publish(f"{name}.celery__p9", b"", message_id="dead")
        next(events).dead_letter()
    assert left_in_chronosdb(environment, name) == len(MOVED_OUT) + 1
    run(MOVE_OUT, environment, tmp_path)
    assert etas_in(redis) == MOVED_OUT
    assert left_in_chronosdb(environment, name) == 1  # The revoked task.
    assert [one.message_id for one in db.dlq.list(f"{name}.celery__p9")] == ["dead"]


@pytest.mark.soak
@needs_redis
def test_a_move_out_that_is_interrupted_repeats_one_task(leaving, tmp_path):
    redis, _, environment = leaving
    run(f"{MOVE_OUT} --limit 1", environment, tmp_path)  # It ends before its ack.
    run(MOVE_OUT, environment, tmp_path)
    found = etas_in(redis)
    assert set(found) == set(MOVED_OUT)
    assert len(found) == len(MOVED_OUT) + 1


@pytest.mark.soak
@needs_redis
def test_a_task_that_comes_due_while_it_is_moved_out_is_not_lost(leaving, name):
    redis, db, environment = leaving

    def migrate(producer, body, message, queues):
        if message.headers["id"] == "plain" and db.get(f"{name}.celery", "plain").state != "fired":
            db.reschedule(f"{name}.celery", "plain", after=0)
            until(lambda: db.story(f"{name}.celery", "plain").fired_ts)
        migrate_task(producer, body, message, queues)

    with Connection(environment["NEW_BROKER"]) as source, redis.app.connection() as target:
        migrate_tasks(source, target, migrate, redis.app, ack_messages=True, timeout=2)
    assert [task for task, _ in etas_in(redis)].count("plain") in {1, 2}


@pytest.mark.long
@pytest.mark.parametrize("change", ["wrapped callbacks", "renamed field"])
def test_a_migration_that_celery_has_changed_fails(server, name, tmp_path, monkeypatch, change):
    prepare = Filterer.prepare_consumer

    def changed(filterer, consumer):
        prepare(filterer, consumer)
        if change == "renamed field":
            del filterer.on_declare_queue
        else:
            consumer.callbacks = [partial(one) for one in consumer.callbacks]
        return consumer

    monkeypatch.setattr(Filterer, "prepare_consumer", changed)
    with (
        sites("memory://", f"chronos://{server}/{name}", tmp_path) as (old, new, *_),
        new.app.connection() as source,
        old.app.connection() as target,
        pytest.raises(RuntimeError, match="would leave the delayed tasks behind"),
    ):
        migrate_tasks(source, target, app=new.app, ack_messages=True)


@pytest.mark.soak
def test_the_command_fails_if_nothing_else_tells_of_a_migration(server, name, tmp_path):
    program = """if True:
        import kombu, celery.bin.celery
        register = kombu.Consumer.register_callback
        kombu.Consumer.register_callback = lambda self, one: register(self, lambda *a: one(*a))
        celery.bin.celery.main()
    """
    (tmp_path / "changed.py").write_text(program)
    with sites("memory://", f"chronos://{server}/{name}", tmp_path) as (*_, environment):
        command = MOVE_OUT.replace("celery", "python changed.py", 1)
        output = run(command, environment, tmp_path, fails=True)
    assert "would leave the delayed tasks behind" in output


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


@pytest.mark.soak
@pytest.mark.parametrize("mistake", ["replace", "too late"])
def test_an_import_repeats_a_finished_job_after_a_mistake(server, postgresql, name, mistake):
    import psycopg  # noqa: PLC0415 - slow, and most tests do not need it

    environment = os.environ | {"DATABASE": postgresql, "CHRONOS_SERVER": server}
    command = IMPORT.replace("publish reminders", f"publish {name}")
    with connect(server) as db, psycopg.connect(postgresql, autocommit=True) as sql:
        db.create_topic(name, **({"dedup_window_ms": 1} if mistake == "too late" else {}))
        sql.execute("create table reminders (id int, send_at timestamptz, body text, sent bool)")
        sql.execute("insert into reminders values (1, now(), 'job', false)")
        run(command, environment)
        until(lambda: db.get(name, "1") is None or db.get(name, "1").state == "fired")

        def imported_again():
            run(f"{command} --replace" if mistake == "replace" else command, environment)
            return [one.message_id for one in db.replay(name)] == ["1", "1"]

        # The dedup window moves at most once a second, so an import can still be in time.
        assert imported_again() if mistake == "replace" else until(imported_again, within_s=20)


async def test_the_default_dedup_window_is_as_long_as_the_guide_says(autojump_clock):
    days = int(re.search(r"dedup window, which is (\d+) days by default", GUIDE)[1])
    async with broker(autojump_clock) as node:
        api = Api(node)
        await api.put("/topics/reminders")

        async def is_stored_after(seconds):
            autojump_clock.jump(seconds)
            await trio.sleep(30)
            row = {"id": "1", "payload": "job"}
            return not (await api.post("/topics/reminders/events", **row))["duplicate"]

        assert await is_stored_after(0)
        assert not await is_stored_after(days * 86400 - 3600)
        assert await is_stored_after(2 * 3600)
