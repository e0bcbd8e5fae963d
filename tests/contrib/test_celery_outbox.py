"""`through_outbox` while no node answers, whatever Celery's settings."""

import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from uuid import uuid4

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue
from kombu.common import Broadcast

from chronosdb.client.sync import connect
from chronosdb.contrib import outbox
from chronosdb.contrib.celery import through_outbox
from chronosdb.contrib.outbox.dsn import open_table
from chronosdb.contrib.outbox.relay import Relay
from tests.contrib.celery_support import Site, close_clients, result_of
from tests.contrib.conftest import running_node
from tests.process.harness import free_port, now_ms
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long

MAIL = Queue("mail", Exchange("shop", "topic"), "mail.*")


@pytest.fixture
def sql(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        outbox.create_table(connection)
        connection.commit()
        yield connection
    close_clients()


@pytest.fixture
def frozen():
    """The address of a node that accepts connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def relay_all(address, tmp_path):
    """Relay the rows, and return those that are parked."""
    with connect(address) as db, open_table(f"sqlite:///{tmp_path}/shop.db") as table:
        relay = Relay(db)
        while relay.step(table):
            pass
        return table.parked(10)


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({"task_send_sent_event": True}, {}),
        ({"result_backend": "rpc://"}, {}),
        ({"broker_pool_limit": 0}, {"countdown": 5, "priority": 3}),
        ({"task_queues": [MAIL]}, {"queue": "mail", "routing_key": "mail.sent"}),
        ({"task_queues": [Broadcast("all")]}, {"queue": "all"}),
        ({}, {"exchange": "celery", "routing_key": "celery"}),
        ({}, {"queue": Queue(f"jobs-{uuid4()}", expires=60)}),
    ],
)
def test_a_transaction_does_not_wait_for_a_frozen_node(sql, frozen, settings, options):
    with Celery(broker=f"chronos://{frozen}?timeout=60s", set_as_current=False) as app:
        app.conf.update(settings)
        began_s = time.monotonic()
        with sql, through_outbox(sql):
            for _ in range(50):
                app.send_task("remind", **options)
        assert time.monotonic() - began_s < 10
    assert sql.execute("SELECT COUNT(*) FROM chronos_outbox").fetchone() == (50,)


@pytest.mark.parametrize("is_reachable", [False, True])
def test_a_task_for_an_exchange_reaches_every_bound_queue(
    sql, frozen, server, name, tmp_path, *, is_reachable
):
    with Connection(f"chronos://{server}/{name}") as worker:
        Queue("audit", MAIL.exchange, "#")(worker).declare()
    url = f"chronos://{server if is_reachable else frozen}/{name}"
    with Celery(broker=url, set_as_current=False) as app, sql, through_outbox(sql):
        app.conf.task_queues = [MAIL]
        for number in (1, 2):
            options = {"routing_key": "mail.sent", "countdown": 3600, "task_id": "own"}
            app.send_task("remind", [number], queue="mail", priority=3, **options)
    assert relay_all(server, tmp_path) == []
    with connect(server) as db:
        for queue in ("mail", "audit"):
            [event] = db.pending(f"{name}.{queue}__p3")
            assert event.json()["headers"]["argsrepr"] == "[2]"


def test_a_burst_that_waited_past_its_time_is_still_one_task(
    sql, server, name, tmp_path, monkeypatch
):
    called_ms = now_ms()
    with (
        Celery(broker=f"chronos://{server}/{name}", set_as_current=False) as app,
        monkeypatch.context() as patch,
    ):
        # All calls precede the first task's time, however long their commits take.
        patch.setattr("chronosdb.contrib.outbox.table._now_ms", lambda: called_ms)
        for number in range(3):
            with sql, through_outbox(sql):
                app.send_task("remind", [number], countdown=1, task_id="own")
    time.sleep(1.1)
    assert relay_all(server, tmp_path) == []
    with (
        connect(server) as db,
        db.consume(f"{name}.celery", group="celery", mode="shared") as tasks,
    ):
        assert tasks.receive(30).json()["headers"]["argsrepr"] == "[2]"


def test_a_task_that_no_binding_matches_is_parked(sql, frozen, server, name, tmp_path):
    with Celery(broker=f"chronos://{frozen}/{name}", set_as_current=False) as app:
        app.conf.task_queues = [MAIL]
        with sql, through_outbox(sql):
            app.send_task("remind", queue="mail", routing_key="post.sent")
    [row] = relay_all(server, tmp_path)
    assert "no queue is bound to exchange 'shop'" in row.error


@pytest.mark.soak
def test_an_rpc_result_arrives_although_no_node_was_up_for_the_send(sql, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    site = Site(f"chronos://{address}", tmp_path, result_backend="rpc://")
    with site.app:
        with sql, through_outbox(sql):
            result = site.send("record", "late")
        with running_node(tmp_path / "data", "--listen", address), site.worker("solo"):
            relay_all(address, tmp_path)
            until(site.labels)
            assert result_of(result) == "late"


def test_a_relay_without_celery_routes_a_task(sql, frozen, server, name, tmp_path):
    with Connection(f"chronos://{server}/{name}") as worker:
        for queue, pattern in {"audit": "*.sent", "other": "*"}.items():
            Queue(queue, MAIL.exchange, pattern)(worker).declare()
    app = Celery(broker=f"chronos://{frozen}/{name}", set_as_current=False)
    with app, sql, through_outbox(sql):
        app.conf.task_queues = [MAIL]
        app.send_task("remind", queue="mail", routing_key="mail.sent", countdown=3600)
    program = """if True:
        import sys
        sys.modules.update(celery=None, kombu=None)
        from chronosdb.client.sync import connect
        from chronosdb.contrib.outbox.dsn import open_table
        from chronosdb.contrib.outbox.relay import Relay
        with connect(sys.argv[1]) as db, open_table(sys.argv[2]) as table:
            relay = Relay(db)
            while relay.step(table):
                pass
    """
    dsn = f"sqlite:///{tmp_path}/shop.db"
    subprocess.run([sys.executable, "-c", program, server, dsn], check=True)
    with connect(server) as db:
        until(lambda: db.count_pending(f"{name}.audit"))
        assert not db.count_pending(f"{name}.other")
