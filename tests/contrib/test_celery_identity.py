"""Which task replaces which, and what becomes of a task's own continuation."""

import sqlite3
import time
from contextlib import ExitStack, closing, nullcontext
from random import Random
from uuid import UUID

import pytest
from celery import Celery, chord
from celery.app.trace import build_tracer
from celery.signals import before_task_publish

from chronosdb.client.network.connection import Connection
from chronosdb.client.sync import SyncClient, connect
from chronosdb.contrib.celery import through_outbox
from chronosdb.contrib.celery.continuation import may_be_continuation
from chronosdb.contrib.outbox.dsn import open_table
from chronosdb.contrib.outbox.relay import Relay
from tests.contrib.celery_support import Site, close_clients
from tests.contrib.conftest import running_node
from tests.process.harness import free_port
from tests.support.soak import soak_after
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long


@pytest.fixture
def db(server):
    with connect(server) as client:
        yield client
    close_clients()


@pytest.mark.parametrize("seed", soak_after(4, [*range(8), 16]))
def test_one_rule_holds_for_direct_sends_the_outbox_and_priorities(
    server, db, name, tmp_path, seed
):
    rng = Random(seed)
    expected = {}
    replaces_any = seed % 4 == 3
    topics = [f"{name}.celery", f"{name}.celery__p3"]
    for topic in topics:
        db.create_topic(topic, 1 + 2 * (seed % 2))

    def send(number):
        task = rng.choice(["remind", "close"])
        task_id = rng.choice(["order-7", str(UUID(int=7))])
        retries = int(rng.random() < 0.15)
        options = {"retries": retries, "priority": rng.choice([0, 3]), "countdown": 3600}
        key = rng.choice([None, "acme", "zeta"]) if seed % 3 else None
        app.send_task(
            task, task_id=task_id, headers={"number": number, "chronos_key": key}, **options
        )
        expected[number if retries else (task_id, key, replaces_any or task)] = number

    def waiting():
        return sorted(one.json()["headers"]["number"] for t in topics for one in db.pending(t))

    with (
        Celery(broker=f"chronos://{server}/{name}", set_as_current=False) as app,
        closing(sqlite3.connect(tmp_path / "db")) as sql,
        open_table(f"sqlite:///{tmp_path}/db") as table,
    ):
        app.conf.broker_transport_options = {"replace_other_tasks": replaces_any}
        table.create()
        relay = Relay(db)
        for turn in range(10):
            with sql, through_outbox(sql) if rng.random() < 0.5 else nullcontext():
                for place in range(rng.randint(1, 4)):
                    send(10 * turn + place)
            while relay.step(table):
                pass
            until(lambda: waiting() == sorted(expected.values()), within_s=10)


@pytest.fixture
def remind(server, name):
    with Celery(broker=f"chronos://{server}/{name}", set_as_current=False) as app:

        @app.task(name="remind", shared=False, lazy=False)
        def task():
            pass

        yield task


@pytest.fixture
def requests(monkeypatch):
    """The names of the requests that clients send, without those that only list topics."""
    sent = []
    encode = Connection._encode

    def note(connection, message):
        if type(message).__name__ not in {"ListTopics", "DescribeTopic", "Ping"}:
            sent.append(type(message).__name__)
        return encode(connection, message)

    monkeypatch.setattr(Connection, "_encode", note)
    return sent


@pytest.mark.parametrize("options", [{}, {"task_id": "new"}, {"task_id": "own"}, {"retries": 1}])
def test_a_delayed_task_is_sent_in_one_request(db, name, remind, requests, options):
    for priority, task_id in [(3, "other"), (0, "own")]:  # These also create the queue.
        remind.apply_async(countdown=3600, task_id=task_id, priority=priority)
    requests.clear()
    remind.app.send_task("remind", countdown=3600, **options)
    assert requests == ["ReuseIds"]
    assert db.count_pending(f"{name}.celery") == (1 if options.get("task_id") == "own" else 2)


def test_a_schedule_of_an_older_client_is_replaced(db, name, remind):
    remind.apply_async(countdown=3600, task_id="own")
    topic = f"{name}.celery"
    event = db.get(topic, "own")
    meta = {"task": "remind", "send_id": "old"}
    db.publish(topic, event.payload, message_id="own", meta=meta, after=3600, replace=True)
    remind.apply_async(countdown=3600, task_id="own")
    [waiting] = db.pending(topic)
    assert waiting.meta["send_id"] != "old"


def test_the_relay_looks_up_the_ids_of_a_batch_together(db, name, remind, tmp_path, monkeypatch):
    with (
        closing(sqlite3.connect(tmp_path / "db")) as sql,
        open_table(f"sqlite:///{tmp_path}/db") as table,
    ):
        table.create()
        with sql, through_outbox(sql):
            for number in range(20):
                remind.apply_async(countdown=3600, task_id=f"own-{number % 10}")
        monkeypatch.delattr(SyncClient, "get")
        relay = Relay(db)
        while relay.step(table):
            pass
    assert db.count_pending(f"{name}.celery") == 10


@pytest.mark.parametrize("way", ["argument", "signature", "wrapper", "header", "nested"])
def test_a_generated_id_that_is_used_again_replaces_its_task(db, name, remind, monkeypatch, way):
    task_id = remind.apply_async(countdown=3600).id
    options = {"countdown": 7200, "priority": 3}
    send_task = remind.app.send_task

    def before_publish(headers, **_):
        before_task_publish.disconnect(before_publish)
        if way == "header":
            headers["id"] = task_id
        else:
            send_task("remind", task_id=task_id, **options)

    if way == "argument":
        remind.apply_async(task_id=task_id, **options)
    elif way == "signature":
        remind.s().set(task_id=task_id).apply_async(**options)
    elif way == "wrapper":
        own_id = {"task_id": task_id}
        monkeypatch.setattr(remind.app, "send_task", lambda *a, **k: send_task(*a, **k | own_id))
        remind.apply_async(**options)
    else:
        before_task_publish.connect(before_publish)
        remind.apply_async(**options)
    assert db.count_pending(f"{name}.celery") == 0
    assert db.get(f"{name}.celery__p3", task_id).state == "pending"


@pytest.mark.usefixtures("db")
@pytest.mark.soak
def test_a_continuation_bypasses_the_outbox(server, name, tmp_path):
    site = Site(f"chronos://{server}/{name}", tmp_path)
    tasks = site.app.tasks
    ways = ["retry", "task", "chain", "group", "chord", "nested"]
    with site.worker("solo"):
        for way in ways:
            site.send("transactional", way)
        site.send("enclosed", link=tasks["record"].si("callback"))
        (tasks["enclosed"].si() | tasks["record"].si("step")).delay()
        chord([tasks["enclosed"].si()] * 2, tasks["record"].si("body")).delay()
        site.send("enclosed", link=chord([tasks["total"].si(1)] * 2, tasks["record"].si("linked")))
        site.send("enclosed", True, link_error=tasks["record"].si("errback"))
        site.send("broken", link_error=tasks["refund"].s())
        others = ["callback", "step", "body", "linked", "errback", "refund"]
        until(lambda: set(site.labels()) >= {*ways, *others})
    assert sorted(site.labels()) == sorted([*ways, *others])


@pytest.mark.usefixtures("db")
@pytest.mark.parametrize(
    ("running", "sent", "is_patient"),
    [
        ("parent", "callback", True),
        ("parent", "other", False),
        ("celery.chord_unlock", "any", True),
    ],
)
def test_only_what_may_be_a_continuation_waits_out_an_outage(remind, running, sent, is_patient):
    app = remind.app
    answers = []

    def note(**_):
        answers.append(may_be_continuation())

    @app.task(name="sender", shared=False, lazy=False)
    def sender():
        app.send_task(sent)

    app.send_task("first")  # This connects the integration's own receiver.
    before_task_publish.connect(note)
    request = {
        "id": "a",
        "task": running,
        "delivery_info": {},
        "callbacks": [app.signature("callback")],
    }
    try:
        build_tracer("sender", sender, app=app, propagate=True)("a", (), {}, request)
    finally:
        before_task_publish.disconnect(note)
    assert answers[0] == is_patient


@pytest.mark.usefixtures("db")
@pytest.mark.soak
def test_a_retry_that_is_the_first_send_of_its_process_outlasts_an_outage(tmp_path):
    listen = "--listen", f"127.0.0.1:{free_port()}"
    site = Site(f"chronos://{listen[1]}?timeout=1s", tmp_path)
    with ExitStack() as stack:
        with running_node(tmp_path / "data", *listen):
            stack.enter_context(site.worker("prefork", "-c", "1"))
            site.send("gated", 0)
            until(site.labels)
        (tmp_path / "go").touch()
        time.sleep(4)  # Longer than the timeout and Celery's own retries.
        with running_node(tmp_path / "data", *listen):
            until(lambda: "attempt 2" in site.labels())


@pytest.mark.usefixtures("db")
@pytest.mark.parametrize("countdown", soak_after(1, [30 * 86_400, 7]))
def test_the_retry_of_a_revoked_task_stays_revoked(server, name, tmp_path, monkeypatch, countdown):
    monkeypatch.setenv("CELERY_WORKER_REVOKE_EXPIRES", "5")
    site = Site(f"chronos://{server}/{name}", tmp_path)
    log = tmp_path / "log"
    with site.worker("solo") as worker:
        task = site.send("gated", countdown)
        until(site.labels)
        task.revoke()
        (tmp_path / "go").touch()
        until(lambda: "Retry in" in log.read_text())
        worker.terminate()
        worker.wait()
    with site.worker("solo"):
        until(lambda: "Discarding revoked task" in log.read_text())
    assert site.labels() == ["attempt 1"]


def test_the_relay_creates_a_queue_as_the_sender_would(server, db, name, tmp_path):
    with (
        Celery(broker=f"chronos://{server}/{name}", set_as_current=False) as app,
        closing(sqlite3.connect(tmp_path / "db")) as sql,
        open_table(f"sqlite:///{tmp_path}/db") as table,
    ):
        app.conf.broker_transport_options = {"fair": True, "partitions": {"celery": 3}}
        table.create()
        with sql, through_outbox(sql):
            app.send_task("remind")
        relay = Relay(db)
        while relay.step(table):
            pass
    group = db.group(f"{name}.celery", "celery")
    assert group.mode == "fair"
    assert len(group.partitions) == 3


def test_a_fair_queue_limits_each_key_and_retries_keep_theirs(server, db, name, tmp_path):
    options = {"fair": True, "partitions": 2}
    site = Site(f"chronos://{server}/{name}", tmp_path, broker_transport_options=options)
    for label in ("first", "second"):
        site.send("blocked", label, headers={"chronos_key": "acme"})
    site.send("flaky", "other", 0, headers={"chronos_key": 7})
    db.update_group(topic := f"{name}.celery", "celery", key_concurrency=1)
    with site.worker("threads", "-c", "4"):
        until(lambda: site.counts() == {"first": 1, "other": 3})
        (tmp_path / "first").touch()
        until(lambda: "second" in site.labels())
    assert db.topic(topic).partitions == 2
    assert len(list(db.replay(topic, key="7"))) == 3
