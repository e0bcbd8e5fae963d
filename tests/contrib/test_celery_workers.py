"""Real Celery workers whose only setting for ChronosDB is the broker URL."""

import datetime as dt
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from threading import Event

import celery
import pytest
import trio
from celery import chain, chord, group
from celery.exceptions import TaskRevokedError

from chronosdb.client import InvalidArgument
from chronosdb.client.sync import connect
from chronosdb.contrib import outbox
from chronosdb.contrib.celery import through_outbox, watch
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.revocation import Revocations
from chronosdb.contrib.outbox.dsn import open_table
from chronosdb.contrib.outbox.relay import Relay
from tests.contrib.celery_support import Site, close_clients, result_of
from tests.contrib.conftest import running_node
from tests.process.cluster_nodes import Cluster
from tests.process.harness import free_port
from tests.process.programs import Program
from tests.support.pki import Pki
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until
from tests.tidy.doc_runner import ADDRESS, steps
from tests.tidy.repository import read


@pytest.fixture(scope="module", autouse=True)
def _clients(server):
    yield
    close_clients(server)


@pytest.fixture(scope="module")
def db(server):
    with connect(server) as client:
        yield client


@pytest.fixture(scope="module")
def shop(server, tmp_path_factory):
    """An application with a running prefork worker."""
    site = Site(f"chronos://{server}", tmp_path_factory.mktemp("shop"))
    with site.app, site.worker("prefork", "-c", "2", "-E"):
        yield site


@pytest.fixture
def site(server, name, tmp_path):
    """An application without a worker."""
    site = Site(f"chronos://{server}/{name}", tmp_path, worker_prefetch_multiplier=1)
    with site.app:
        yield site


@pytest.mark.long
def test_a_countdown_waits_in_the_database_under_the_tasks_id(shop, db):
    due = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=0.5)
    far = shop.send("record", "far", countdown=30 * 86400)
    assert result_of(shop.send("record", "near", eta=due)) == "near"
    assert shop.times("near")[0] >= due.timestamp()
    event = db.get("celery", far.id)
    assert event.state == "pending"
    assert event.meta["task"] == "record"
    assert shop.app.control.inspect(limit=1, timeout=20).scheduled() == {"one@test": []}


def test_a_task_that_is_rescheduled_runs_at_its_new_time(shop, db):
    task = shop.send("record", "sooner", countdown=86400)
    due_s = time.time() + 0.2
    db.reschedule("celery", task.id, at=dt.datetime.fromtimestamp(due_s, dt.UTC))
    assert result_of(task) == "sooner"
    assert shop.times("sooner")[0] >= due_s


@pytest.mark.long
@pytest.mark.parametrize("countdown", [0, 0.1])
def test_a_task_retries_under_its_id(shop, db, name, countdown):
    task = shop.send("flaky", name, countdown)
    # The result may not tell: Celery can store RETRY after a quick SUCCESS.
    until(lambda: len(shop.times(name)) >= 3)
    sent = [event.json()["headers"] for event in db.replay("celery")]
    assert [one["retries"] for one in sent if one["id"] == task.id] == [0, 1, 2]
    first, second, third = shop.times(name)
    assert min(second - first, third - second) >= countdown


@pytest.mark.long
def test_chains_groups_and_chords(shop):
    total = shop.app.tasks["total"]
    header = group(total.s(n, 1) for n in range(5))
    assert result_of(chain(chord(header, total.s()), total.s(100), app=shop.app)()) == 115


@pytest.mark.long
def test_topic_exchanges_and_broadcasts(shop):
    assert result_of(shop.send("record", "mail", queue="mail", routing_key="mail.sent")) == "mail"
    assert result_of(shop.send("record", "all", queue="everybody", countdown=0.1)) == "all"


@pytest.mark.long
def test_a_task_that_kills_its_process_is_requeued(shop):
    assert result_of(shop.send("fatal")) == "second try"


def test_a_terminated_task_does_not_return(shop, db, name):
    task = shop.send("blocked", name)
    until(lambda: shop.times(name))
    task.revoke(terminate=True)
    until(lambda: task.state == "REVOKED")
    until(lambda: db.story("celery", task.id).of("celery").state == "acked")
    assert len(shop.times(name)) == 1


def test_a_rejected_task_is_a_dead_letter(shop, db):
    task_id = shop.send("rejected").id
    until(lambda: task_id in [letter.message_id for letter in db.dlq.list("celery")])


@pytest.mark.parametrize("queue", ["celery", "everybody"])
def test_revoking_removes_a_waiting_task(shop, db, queue):
    result = shop.send("record", "revoked", countdown=86400, queue=queue)
    result.revoke()
    with pytest.raises(TaskRevokedError):
        result_of(result)
    assert (
        db.get({"everybody": "everybody__broadcast"}.get(queue, queue), result.id).state == "fired"
    )
    assert not shop.times("revoked")


@pytest.mark.long
def test_remote_control_can_add_a_queue(shop):
    control = shop.app.control
    assert control.ping(limit=1, timeout=20) == [{"one@test": {"ok": "pong"}}]
    control.add_consumer("büro@1.dlq", reply=True, limit=1, timeout=20)
    assert result_of(shop.send("record", "added", queue="büro@1.dlq")) == "added"


def test_events_reach_a_monitor(shop):
    seen = []
    with shop.app.connection() as connection:
        receiver = shop.app.events.Receiver(connection, handlers={"*": seen.append})
        receiver.queue(connection).declare()
        task_id = shop.send("record", "watched").id
        for _ in receiver.itercapture(timeout=20):
            types = [event["type"] for event in seen if event.get("uuid") == task_id]
            receiver.should_stop = "task-succeeded" in types
    assert types == ["task-received", "task-started", "task-succeeded"]


@pytest.mark.long
def test_beat_sends_its_tasks(shop):
    with shop.command("beat"):
        until(lambda: len(shop.times("tick")) >= 3)


@pytest.mark.long
def test_a_process_that_is_forked_after_a_reply_gets_its_own(shop, server):
    program = f"""if True:
        import os, celery
        app = celery.Celery(broker="chronos://{server}")
        assert app.control.ping(limit=1, timeout=20)
        if (child := os.fork()) == 0:
            os._exit(0 if app.control.ping(limit=1, timeout=20) else 1)
        assert os.waitpid(child, 0)[1] == 0 and app.control.ping(limit=1, timeout=20)
    """
    subprocess.run([sys.executable, "-W", "ignore", "-c", program], cwd=shop.directory, check=True)


def test_a_task_commits_with_its_row_through_the_outbox(shop, db, tmp_path):
    offline = Site(f"chronos://127.0.0.1:{free_port()}", tmp_path)
    with offline.app, closing(sqlite3.connect(tmp_path / "shop.db")) as sql:
        outbox.create_table(sql)
        for label, end in [("rolled back", sql.rollback), ("committed", sql.commit)]:
            with through_outbox(sql):
                offline.send("record", label)
                later = offline.send("record", label, countdown=86400, queue="new", priority=3)
            end()
    with open_table(f"sqlite:///{tmp_path / 'shop.db'}") as table:
        relay = Relay(db)
        while relay.step(table):
            pass
    until(lambda: shop.times("committed"))
    assert not shop.times("rolled back")
    [event] = until(lambda: list(db.pending("new__p3")))
    assert event.message_id == later.id
    assert sorted(event.meta) == ["schedule", "send_id", "task"]
    assert db.group("new__p3", "celery").mode == "shared"


@pytest.mark.long
def test_a_worker_honours_what_happened_while_none_ran(site):
    prefetched = site.send("record", "prefetched")
    with site.app.connection() as connection:
        assert site.app.amqp.queues["celery"](connection).get().headers["id"] == prefetched.id
    revoked = [
        prefetched,
        site.send("record", "queued"),
        site.send("record", "late", countdown=9e6),
    ]
    unsent = site.app.tasks["record"].s("not sent yet")
    revoked.append(unsent.freeze())
    site.send("record", "low", priority=9)
    site.send("record", "high")
    site.app.control.revoke([result.id for result in revoked])
    unsent.delay()
    with site.worker("threads", "-c", "1"):
        until(lambda: "low" in site.labels() and all(one.ready() for one in revoked))
    assert site.labels() == ["high", "low"]
    assert {one.state for one in revoked} == {"REVOKED"}


@pytest.mark.long
def test_a_program_can_revoke_tasks_as_it_exits(site, db, server, name):
    ids = [site.send("record", str(n), countdown=86400).id for n in range(3)]
    program = """if True:
        import atexit, sys, celery
        app = celery.Celery(broker=sys.argv[1])
        app.control.revoke("connects")
        atexit.register(app.control.revoke, sys.argv[2:])
    """
    subprocess.run([sys.executable, "-c", program, f"chronos://{server}/{name}", *ids], check=True)
    assert not db.count_pending(f"{name}.celery")


@pytest.mark.long
def test_workers_hear_of_a_revocation_before_the_queues_are_searched(site, db, name, monkeypatch):
    site.app.control.ping(timeout=0.01)
    with site.app.connection() as connection:
        site.app.control.mailbox.get_queue("listener")(connection).declare()
        broadcasts = f"{name}.celery.pidbox__broadcast"
        heard = []
        withdraw = Revocations.withdraw

        def count_and_withdraw(*arguments):
            heard.extend(db.replay(broadcasts, by="published"))
            withdraw(*arguments)

        monkeypatch.setattr(Revocations, "withdraw", count_and_withdraw)
        ids = [site.send("record", str(n), countdown=86400).id for n in range(5)]
        site.app.control.revoke(ids[:4])
        sent = list(db.replay(broadcasts, by="published"))
    assert sum(b"revoke" in event.payload for event in heard) == 1
    assert len(sent) == len(heard)
    assert [event.message_id for event in db.pending(f"{name}.celery")] == ids[4:]


def test_a_batch_of_revocations_is_broadcast_before_it_is_noted(site, db, name, monkeypatch):
    heard = []
    broadcasts = f"{name}.celery.pidbox__broadcast"
    monkeypatch.setattr(
        Revocations, "note", lambda *_: heard.extend(db.replay(broadcasts, by="published"))
    )
    with site.app.connection() as connection:
        site.app.control.mailbox.get_queue("listener")(connection).declare()
        site.app.control.revoke([f"task-{number}" for number in range(10)])
    assert len(heard) == 1


@pytest.mark.long
def test_a_worker_that_has_just_missed_a_batch_of_revocations_reads_its_notes(site, monkeypatch):
    monkeypatch.setattr(watch, "_REFRESH_S", 3600)
    note = Revocations.note
    refreshed = Event()
    with site.app.connection() as connection:
        channel = connection.default_channel
        channel.queue_declare("jobs")

        def start_and_note(*arguments):
            channel.broker.watch.add(refreshed.set)
            assert refreshed.wait(40)
            note(*arguments)

        monkeypatch.setattr(Revocations, "note", start_and_note)
        site.app.control.revoke([f"task-{number}" for number in range(10)])
        task = Envelope(b"", None, None, {"task": "record", "id": "task-0"}, {})
        until(lambda: channel.broker.revocations.is_noted(task, 1, 1), within_s=10)
        channel.broker.watch.remove(refreshed.set)


@pytest.mark.long
@pytest.mark.parametrize("pool", ["gevent", soak("prefork"), soak("threads"), soak("solo")])
def test_a_late_ack_outlasts_the_timeout_and_a_warm_shutdown(server, db, name, tmp_path, pool):
    site = Site(f"chronos://{server}/{name}", tmp_path, result_backend="rpc://")
    db.create_topic(f"{name}.celery", ack_timeout_ms=300)
    with site.app, site.worker(pool, "-c", "2") as worker:
        assert site.app.control.ping(limit=1, timeout=20)
        assert result_of(site.send("flaky", "retried", 0.05)) == 2
        result = site.send("blocked", "long")
        until(lambda: site.times("long"))
        if pool == "prefork":
            site.wait_for_reported_start()
        worker.terminate()
        time.sleep(1)
        assert db.story(f"{name}.celery", result.id).of("celery").state == "running"
        (tmp_path / "long").touch()
        assert worker.wait(30) == 0
        until(result.ready)
        site.app.backend.result_consumer.stop()
    assert len(site.times("long")) == 1
    assert db.group(f"{name}.celery", "celery").lag == 0


@pytest.mark.soak
def test_the_example_of_the_guide(server, db, name, tmp_path):
    module, sending, moving, tenants, *_ = steps(read("docs/celery.md"))
    (tmp_path / "shop.py").write_text(module.body.replace(ADDRESS, f"{server}/{name}"))
    with Program(tmp_path, server, "celery", "-A", "shop", "worker", "-c", "1") as worker:
        subprocess.run([sys.executable, "-c", sending.body], cwd=tmp_path, check=True)
        assert sending.output
        trio.run(worker.prints, sending.output)
        assert "order 7" not in worker.output
    [next_month] = db.pending(f"{name}.celery")
    assert next_month.message_id == "remind-7"

    subprocess.run([sys.executable, "-c", moving.body], cwd=tmp_path, check=True)
    [next_week] = db.pending(f"{name}.celery")
    assert next_week.schedule_ts < next_month.schedule_ts

    subprocess.run([sys.executable, "-c", tenants.body], cwd=tmp_path, check=True)
    assert db.group(f"{name}.tenants", "celery").mode == "fair"
    assert [event.key for event in db.replay(f"{name}.tenants")] == [b"acme"]


@pytest.mark.long
@pytest.mark.parametrize("pool", ["threads", soak("gevent")])
def test_a_prefetched_task_whose_lease_has_ended_does_not_start(server, db, name, tmp_path, pool):
    site = Site(f"chronos://{server}/{name}", tmp_path, worker_prefetch_multiplier=2)
    with site.app, site.worker(pool, "-c", "1", "-Q", "celery"):
        site.send("late", "running", kwargs={"wait": True})
        site.send("early", "prefetched")
        until(lambda: site.labels() and db.group(f"{name}.celery", "celery").members[0].leased == 2)
        db.reset_group(f"{name}.celery", "celery", to="latest", force=True)
        site.send("early", "last")
        (tmp_path / "go").touch()
        until(lambda: site.times("last"))
    assert site.labels() == ["running", "last"]


@pytest.mark.soak
def test_warm_shutdowns_under_load_lose_and_repeat_no_early_ack_task(site, db, name):
    for number in range(300):
        site.send("early", str(number), kwargs={"pause": 0.001}, ignore_result=True)
    while db.group(f"{name}.celery", "celery").lag:
        goal = min(300, len(site.labels()) + 100)
        with site.worker("prefork", "-c", "4", "-Q", "celery") as worker:
            until(lambda goal=goal: len(site.labels()) >= goal)
            worker.terminate()
            assert worker.wait(120) == 0
    assert sorted(map(int, site.labels())) == list(range(300))


@pytest.mark.soak
def test_a_worker_ends_on_sigterm_without_a_node(tmp_path):
    with ExitStack() as node:
        address = node.enter_context(running_node(tmp_path / "node"))
        site = Site(f"chronos://{address}?timeout=1h", tmp_path)
        with site.worker("prefork", "-c", "1", "--heartbeat-interval", "1") as worker:
            node.close()
            time.sleep(1.5)
            worker.terminate()
            assert worker.wait(60) == 0


@pytest.mark.soak
def test_the_task_of_a_killed_worker_moves_to_another(site):
    with site.worker("prefork", "-c", "1") as worker:
        site.send("blocked", "long")
        until(lambda: site.times("long"))
        with site.worker("threads", name="two"):
            worker.kill()
            until(lambda: len(site.times("long")) == 2, within_s=20)


@pytest.mark.soak
async def test_a_countdown_runs_once_through_a_killed_worker_and_a_failover_with_tls(tmp_path):
    pki = Pki(tmp_path / "pki")
    nodes = Cluster(tmp_path / "nodes", ("--http", "off"), pki=pki)

    def scenario():
        site = Site(f"chronos://:{pki.token}@{nodes.servers}?tls_ca={pki.ca}", tmp_path)
        with site.app:
            with site.worker("prefork", "-c", "2", "-Q", "celery"):
                due_s = time.time() + 20
                result = site.send("record", "due", countdown=20)
            with site.worker("prefork", "-c", "2", "-Q", "celery"):
                site.send("blocked", "long")
                until(lambda: site.times("long"))
                [leader] = trio.from_thread.run(nodes.leaders, "celery")
                assert time.time() < due_s
                trio.from_thread.run(nodes.kill, leader)
                assert result_of(result) == "due"
                (tmp_path / "long").touch()
                stats = site.app.control.inspect(limit=1, timeout=20).stats()
                with connect(nodes.servers, **nodes.credentials) as db:
                    until(lambda: db.group("celery", "celery").lag == 0)
        assert sorted(site.labels()) == ["due", "long"]
        assert site.times("due")[0] >= due_s
        assert pki.token not in f"{stats['one@test']} {(tmp_path / 'log').read_text()}"

    async with nodes.running():
        try:
            await trio.to_thread.run_sync(scenario)
        finally:
            close_clients(nodes.servers)


@pytest.mark.long
@pytest.mark.parametrize("then", ["nothing", "purge", "another group"])
def test_revoking_replaces_only_the_tasks_that_have_not_run(site, db, name, then):
    topic = f"{name}.celery"
    ids = [site.send("record", "finished").id]
    with db.consume(topic, group="celery", mode="shared") as events:
        next(events).ack()
    if then == "purge":
        db.reset_group(topic, "celery", to="latest")
    elif then == "another group":
        db.create_group(topic, "audit")
    ids += [site.send("record", "", countdown=countdown).id for countdown in (None, None, 86400)]
    site.app.control.revoke(ids)
    events = db.get_many(topic, [(one, None) for one in ids])
    assert [one.meta.get("revoked") for one in events] == [None, True, True, True]
    assert db.group(topic, "celery").lag == 3


@pytest.mark.long
@pytest.mark.parametrize("way", ["chain", "link"])
def test_a_next_step_that_is_too_large_calls_the_errback(shop, way):
    tasks = shop.app.tasks
    first = tasks["bulky"].s()
    step = tasks["record"].s()
    canvas = chain(first, step) if way == "chain" else first.set(link=step)
    result = canvas.on_error(tasks["record"].si(f"errback of {way}")).delay()
    until(lambda: shop.times(f"errback of {way}"))
    if way == "chain" and celery.VERSION < (5, 7):  # It forgets a step before it sends that.
        result = result.parent
    assert isinstance(shop.app.AsyncResult(result.id).result, InvalidArgument)
