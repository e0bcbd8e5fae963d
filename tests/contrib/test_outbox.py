"""The SQL outbox on real databases and a real node."""

import json
import random
import sqlite3
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

import psycopg
import pytest
import sqlalchemy
import trio
from sqlalchemy.orm import Session

from chronosdb.client import AuthError, InvalidArgument, Timeout, sync
from chronosdb.client.cli.app import run
from chronosdb.contrib import outbox
from chronosdb.contrib.outbox.dsn import open_table
from chronosdb.contrib.outbox.relay import Relay, _is_refusal
from chronosdb.contrib.outbox.table import Table
from tests.contrib.conftest import running_node
from tests.contrib.outbox_support import committed, connect, drain, make_full, payloads
from tests.process.harness import NodeProcess, free_port, http_get, now_ms
from tests.process.programs import Program
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until


@pytest.fixture
def db(server, name):
    with sync.connect(server) as client:
        client.create_topic(name)
        yield client


@pytest.mark.long
@pytest.mark.parametrize("kind", ["driver", "connection", "session"])
def test_only_committed_rows_become_events(db, dsn, table, name, kind):
    with ExitStack() as stack:
        engine = sqlalchemy.create_engine(dsn.replace("postgresql:", "postgresql+psycopg:"))
        stack.callback(engine.dispose)
        opener = {"connection": engine.connect, "session": lambda: Session(engine)}
        connection = stack.enter_context(opener[kind]() if kind in opener else connect(dsn))
        outbox.publish(connection, name, "rolled back")
        connection.rollback()
        outbox.publish(connection, name, "100% sure?")
        drain(db, table)
        assert payloads(db, name) == []
        connection.commit()
    drain(db, table)
    assert payloads(db, name, 1) == ["100% sure?"]
    assert table.backlog() == (0, 0, 0)


def test_an_event_keeps_every_field_and_a_repeat_is_a_duplicate(db, dsn, table, name):
    fields = {"key": b"\0k", "meta": {"a": b"\xff", "b": 1.5}, "message_id": "é", "json": [7]}
    before = now_ms()
    for _ in range(2):
        with committed(dsn) as sql:
            assert outbox.publish(sql, name, after="3d", expires_after=60, **fields) == "é"
        time.sleep(0.002)
    after = now_ms()
    drain(db, table)
    [event] = db.pending(name)
    assert {field: getattr(event, field) for field in fields} | {"json": event.json()} == fields
    assert before <= event.schedule_ts - 3 * 86_400_000 < after
    assert event.expires_ts == event.schedule_ts + 60_000
    assert list(db.dlq.list(name)) == []


def test_retrying_parked_rows_does_not_undo_later_ones(db, dsn, table, name):
    topic = f"{name}-late"
    with committed(dsn) as sql:
        for message_id in ("cancelled", "replaced", "moved", "other key"):
            outbox.publish(sql, topic, "old", message_id=message_id, key="a", after="1d")
    drain(db, table)
    db.create_topic(topic)
    with committed(dsn) as sql:
        outbox.cancel(sql, topic, "cancelled")
        outbox.cancel(sql, topic, "other key", key="b")
        outbox.publish(sql, topic, "new", message_id="replaced", key="a", after="2d", replace=True)
        outbox.reschedule(sql, topic, "moved", at="2090-01-01T00:00Z")
    drain(db, table)
    assert [(one.verb, one.message_id) for one in table.parked(9)] == [
        ("publish", "moved"),
        ("publish", "other key"),
        ("reschedule", "moved"),
    ]
    assert table.retry() == 3
    drain(db, table)
    until(lambda: db.count_pending(topic) == 3)
    assert [(one.message_id, one.payload) for one in db.pending(topic)] == [
        ("other key", b"old"),
        ("replaced", b"new"),
        ("moved", b"old"),
    ]


@pytest.mark.parametrize("verb", ["publish", "reschedule"])
def test_a_corrected_time_supersedes_the_parked_row(db, dsn, table, name, verb):
    db.create_topic(topic := f"{name}-near", max_delay_ms="730d")
    options = {"message_id": "a"} | ({"payload": b""} if verb == "publish" else {})
    if verb == "reschedule":
        db.publish(topic, b"", after="3d", **options)
    for at in ("2190-01-01T00:00Z", due_ms := now_ms() + 86_400_000):
        with committed(dsn) as sql:
            getattr(outbox, verb)(sql, topic, at=at, **options)
        drain(db, table)
    assert table.retry() == 0
    until(lambda: [one.schedule_ts for one in db.pending(topic)] == [due_ms])


def test_a_cancel_supersedes_a_row_that_its_own_batch_parks(db, dsn, table, name):
    with committed(dsn) as sql:
        outbox.reschedule(sql, topic := f"{name}-late", "a", after="1d")
    drain(db, table)
    db.create_topic(topic)
    with committed(dsn) as sql:
        outbox.publish(sql, topic, b"", message_id="a", after="1d")
        outbox.cancel(sql, topic, "a")
    drain(db, table)
    assert table.retry() == 0


def test_retry_leaves_a_row_that_the_stamped_batch_cancels(db, dsn, table, name):
    topic = f"{name}-late"
    with committed(dsn) as sql:
        outbox.publish(sql, topic, "old", message_id="a", after="1d")
    drain(db, table)
    db.create_topic(topic)
    with committed(dsn) as sql:
        outbox.cancel(sql, topic, "a")
    table.stamp(f"batch-{name}", 10)
    assert table.retry() == 0
    drain(db, table)
    assert table.backlog() == (0, 0, 0)
    assert db.count_pending(topic) == 0


@pytest.mark.long
@pytest.mark.parametrize("dsn", ["sqlite", soak("postgresql")], indirect=True)
def test_a_full_topic_holds_up_only_its_own_rows(server, db, dsn, table, name):
    make_full(db, full := f"{name}-full")
    with committed(dsn) as sql:
        outbox.publish(sql, full, "held")
        outbox.publish(sql, name, "free")
    with sync.connect(server, timeout=1) as impatient:
        relay = Relay(impatient)

        def has_relayed(count):
            with suppress(Timeout):
                relay.step(table)
            return relay.relayed == count

        until(lambda: has_relayed(1))
        assert payloads(db, name, 1) == ["free"]
        assert table.backlog()[:2] == (1, 0)
        db.update_topic(full, max_pending=100)
        relay._now_ms = lambda: now_ms() + 60_000
        until(lambda: has_relayed(2))
    assert payloads(db, full, 8)[-1] == "held"


@pytest.mark.long
def test_cancels_and_reschedules_follow_their_publishes(db, dsn, table, name):
    db.create_topic(topic := f"{name}-wide", partitions=4)
    with committed(dsn) as sql:
        outbox.publish(sql, topic, b"", message_id="earlier", key="ann", after=60)
    drain(db, table)
    with committed(dsn) as sql:
        for message_id in ("cancelled", "moved", "replaced"):
            outbox.publish(sql, topic, b"", message_id=message_id, key="bob", after=60)
        outbox.cancel(sql, topic, "earlier", key="ann")
        outbox.cancel(sql, topic, "cancelled")
        outbox.reschedule(sql, topic, "moved", at="2090-01-01T00:00Z", key="bob")
        outbox.publish(sql, topic, b"new", message_id="replaced", key="bob", after=9, replace=True)
    drain(db, table)
    replaced, moved = db.pending(topic)
    assert replaced.payload == b"new"
    assert moved.schedule_ts == 3_786_912_000_000


@pytest.mark.long
def test_a_bad_row_is_parked_and_blocks_nothing(db, dsn, table, name):
    with committed(dsn) as sql:
        for number in range(40):
            outbox.publish(sql, f"{name}-typo" if number == 17 else name, str(number))
        sql.execute("UPDATE chronos_outbox SET verb = 'shout' WHERE id = 31")
    drain(db, table)
    assert payloads(db, name, 38) == [str(n) for n in range(40) if n not in {17, 30}]
    typo, damaged = table.parked(10)
    assert f"{name}-typo" in typo.error
    assert "unknown verb 'shout'" in damaged.error
    db.create_topic(f"{name}-typo")
    assert table.retry() == 2
    drain(db, table)
    assert payloads(db, f"{name}-typo", 1) == ["17"]
    assert table.parked(10) == [damaged]


@pytest.mark.soak
def test_a_row_without_a_grant_is_parked_but_a_bad_token_parks_nothing(sqlite, tmp_path):
    (tmp_path / "token").write_text(token := "the-token-of-the-administrator")
    with (
        running_node(tmp_path / "data", "--admin-token-file", tmp_path / "token") as address,
        sync.connect(address, token=token) as admin,
        open_table(sqlite) as table,
    ):
        table.create()
        with committed(sqlite) as sql:
            for topic in ("payroll", "orders"):
                admin.create_topic(topic)
                outbox.publish(sql, topic, topic)
            outbox.cancel(sql, "orders", "7")
        issued = admin.auth.create_user("relay", ["publish:orders"])
        with sync.connect(address, token=issued.token) as db:
            drain(db, table)
        assert payloads(admin, "orders", 1) == ["orders"]
        assert [row[1:3] for row in table.parked(10)] == [
            ("publish", "payroll"),
            ("cancel", "orders"),
        ]
        with pytest.raises(AuthError) as refused:
            sync.connect(address, token="wrong")
        assert not _is_refusal(refused.value)


@pytest.mark.long
def test_the_largest_events_are_split_into_batches(db, dsn, table, name):
    with committed(dsn) as sql:
        for letter in "ab":
            outbox.publish(sql, name, letter * 4 * 1024 * 1024)
    table.stamp(name, 1000)
    assert len(table.stamped()) == 1
    drain(db, table)
    assert [payload[0] for payload in payloads(db, name, 2)] == ["a", "b"]


@pytest.mark.long
@pytest.mark.parametrize("dsn", ["postgresql"], indirect=True)
def test_a_crash_after_the_send_neither_repeats_nor_hides_a_row(db, dsn, table, name, monkeypatch):
    def crash(*_):
        raise KeyboardInterrupt

    with committed(dsn) as slow:
        outbox.publish(slow, name, "commits late")
        with committed(dsn) as fast:
            outbox.publish(fast, name, "sent twice", message_id="7", replace=True)
        with monkeypatch.context() as patch:
            patch.setattr(Table, "delete", crash)
            with pytest.raises(KeyboardInterrupt):
                drain(db, table)
    drain(db, table)
    assert payloads(db, name, 2) == ["sent twice", "commits late"]


@pytest.mark.long
@pytest.mark.parametrize("dsn", ["postgresql"], indirect=True)
def test_relays_take_turns(db, dsn, table, name):
    with committed(dsn) as sql:
        outbox.publish(sql, name, "one")
    with open_table(dsn) as other, other.turn() as mine:
        assert mine
        drain(db, table)
        assert table.stamped() == []
    drain(db, table)
    assert payloads(db, name, 1) == ["one"]


def test_bad_calls_fail_before_any_sql(sqlite):
    with connect(sqlite) as sql:
        for options in ({"after": "soon"}, {"replace": True}, {"message_id": "\0"}, {"meta": [1]}):
            with pytest.raises(InvalidArgument):
                outbox.publish(sql, "orders", b"", **options)
        with pytest.raises(InvalidArgument, match="not a valid name"):
            outbox.cancel(sql, "or ders", "7")
        with pytest.raises(InvalidArgument, match="needs the message_id"):
            outbox.cancel(sql, "orders", None)
        with pytest.raises(sqlite3.OperationalError, match="chronos outbox init"):
            outbox.publish(sql, "orders", b"")
    with pytest.raises(TypeError, match="not Engine"):
        outbox.publish(sqlalchemy.create_engine(sqlite), "orders", b"")
    with pytest.raises(TypeError, match="blocking connection"):
        outbox.publish(psycopg.AsyncConnection(psycopg.pq.PGconn(None)), "orders", b"")


@pytest.mark.parametrize(
    ("dsn", "code", "text"),
    [
        ("mysql://ann:secret@db/shop", 2, "--dsn must be"),
        ("host secret=", 2, "--dsn must be"),
        ("sqlite:///{folder}/typo.db", 1, "unable to open database file; --dsn must name"),
        ("postgresql://ann:secret@127.0.0.1:{port}/shop", 1, "connection failed"),
        ("sqlite:///{folder}/shop.db", 1, "chronos outbox init"),
    ],
)
@pytest.mark.usefixtures("sqlite")
def test_a_bad_dsn_is_explained_without_its_password(dsn, code, text, tmp_path, capsys):
    dsn = dsn.format(folder=tmp_path, port=free_port())
    assert run(["outbox", "status", "--dsn", dsn]) == code
    assert text in (error := capsys.readouterr().err)
    assert "secret" not in error


@pytest.mark.soak
async def test_the_relay_waits_out_both_databases_and_reports(postgresql, tmp_path, capsys):
    http = f"127.0.0.1:{free_port()}"
    words = ["outbox", "run", "--dsn", postgresql, "--http", http, "--timeout", "0.5"]
    async with NodeProcess(tmp_path / "data", tmp_path / "log", ("--http", "off")) as node:
        await node.start()
        with Program(tmp_path, node.address, "chronos", *words) as relay:
            await relay.prints("relaying")
            await node.kill()
            with committed(postgresql) as sql:
                outbox.publish(sql, "typo", b"")
            await relay.prints("tries again")
            assert "chronos_outbox_waiting 1.0" in (await http_get(http, "/metrics"))[1]
            with committed(postgresql) as sql:
                sql.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                    " WHERE application_name = 'chronos outbox' AND datname = current_database()"
                )
            await node.start()
            await relay.prints("outbox row 1 is parked")
            await relay.stop()
    assert run(["outbox", "status", "--dsn", postgresql, "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert status["waiting"] == 0
    assert [row["topic"] for row in status["parked_rows"]] == ["typo"]


@pytest.mark.long
@pytest.mark.parametrize("kills", [2, soak(50)])
@pytest.mark.parametrize("dsn", ["postgresql"], indirect=True)
async def test_each_committed_row_is_one_event_through_kills(
    *, db, server, dsn, table, name, kills, tmp_path
):
    script = str(Path(__file__).with_name("outbox_writer.py"))
    with committed(dsn) as sql:
        sql.execute("CREATE TABLE orders (name TEXT PRIMARY KEY)")
    chance = random.Random(kills)
    in_a_batch = 0
    for kill in range(kills):
        with (
            Program(tmp_path, server, "python", script, dsn, name, str(kill)) as application,
            Program(
                tmp_path, server, "chronos", "outbox", "run", "--dsn", dsn, "--poll", "1"
            ) as relay,
        ):
            await application.prints("writing")
            await relay.prints("relaying")
            await trio.sleep(chance.uniform(0.02, 0.2))
            assert application.process.poll() is None
            assert relay.process.poll() is None
        in_a_batch += bool(table.stamped())
    with committed(dsn) as sql:
        sql.execute("LOCK orders, chronos_outbox")  # Waits for the last commits of the killed.
        orders = [row[0] for row in sql.execute("SELECT name FROM orders")]
    drain(db, table)
    events = payloads(db, name, len(orders))
    print(f"{len(orders)} rows, {len(events)} events; {in_a_batch} of {kills} kills in a batch")  # noqa: T201
    assert len(orders) > kills
    assert sorted(events) == sorted(orders)
    assert [event for event in events if event.endswith("rollback")] == []
    by_writer = defaultdict(list)
    for event in events:
        by_writer[event.split()[0]].append(event)
    assert all(sequence == sorted(sequence) for sequence in by_writer.values())


@pytest.mark.parametrize(
    ("headers", "parked"), [({"task": "t", "id": "a", "eta": "1"}, 0), ({}, 1)]
)
def test_only_a_task_supersedes_a_parked_row_of_another_priority(
    db, dsn, table, name, *, headers, parked
):
    for topic, after in ((f"{name}__p3", "200d"), (f"{name}__p6", "1d")):
        db.create_topic(topic, max_delay_ms="100d")
        with committed(dsn) as sql:
            outbox.publish(sql, topic, json={"headers": headers}, message_id="a", after=after)
        drain(db, table)
    assert table.backlog().parked == parked


@pytest.mark.long
def test_a_row_can_keep_an_event_or_limit_its_wait(db, dsn, table, name):
    event = {"message_id": "a", "after": "3d"}
    with committed(dsn) as connection:
        outbox.publish(connection, name, "first", **event, replace=True, max_wait="1h")
        outbox.publish(connection, name, "dropped", **event, if_pending="keep")
        outbox.publish(connection, name, "other", message_id="b", if_pending="keep")
    drain(db, table)
    assert payloads(db, name, 2) == ["first", "other"]
    assert db.get(name, "a").schedule_ts <= now_ms() + 3_600_000


@pytest.mark.long
def test_a_burst_that_waited_in_the_table_is_one_burst(db, name, dsn, table, monkeypatch):
    called_ms = now_ms()
    due = {"at": called_ms + 1000}
    with committed(dsn) as connection, monkeypatch.context() as patch:
        # All calls precede the due time, however long they take.
        patch.setattr("chronosdb.contrib.outbox.table._now_ms", lambda: called_ms)
        for text in "abc":
            outbox.publish(
                connection, name, f"keep {text}", message_id="k", **due, if_pending="keep"
            )
            outbox.publish(connection, name, f"replace {text}", message_id="r", **due, replace=True)
    until(lambda: now_ms() > due["at"])
    drain(db, table)
    assert [one.payload for one in db.replay(name, by="fired")] == [b"keep a", b"replace c"]


@pytest.mark.long
def test_a_row_can_replace_or_keep_until_the_start(db, name, dsn, table):
    db.create_group(name, "g")
    for options in ({"replace": True, "max_wait": "1h"}, {"replace": True}, {"if_pending": "keep"}):
        with committed(dsn) as connection:
            outbox.publish(connection, name, "", message_id="a", until="started", **options)
        drain(db, table)
    assert db.get(name, "a").offset == 1
    assert db.group(name, "g").lag == 1
