"""The relay reads no part of its table twice, and still misses no row and keeps their order."""

import json
import math
import random
from contextlib import ExitStack
from dataclasses import replace
from itertools import count

import pytest

from chronosdb.client import sync
from chronosdb.contrib import outbox
from chronosdb.contrib.outbox import dsn as dsns
from chronosdb.contrib.outbox.relay import Relay
from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.outbox.table import Table
from tests.contrib.outbox_support import ASIDE, STATES, committed, connect, fill, in_state, payloads
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("table")]
on_postgresql = pytest.mark.parametrize("dsn", ["postgresql"], indirect=True)

ROWS = 30_000


@pytest.fixture
def db(server, name):
    with sync.connect(server) as client:
        client.create_topic(name)
        yield client


def without_sweeps(db, state=None):
    """Return a relay that relies on its floors alone, as it does between two sweeps."""
    relay = Relay(db)
    relay.reader._next_sweep_s = math.inf
    if state == "held":
        relay._held = lambda: frozenset({ASIDE})
    return relay


def steps(relay, table):
    return next(number for number in count() if not relay.step(table))


def explaining(connection):
    """Return a list that receives the measured plan of each of a connection's statements."""
    plans = []
    connection.add_notice_handler(
        lambda notice: plans.append(json.loads(notice.message_primary.partition("plan:")[2]))
    )
    connection.execute("LOAD 'auto_explain'")
    for one in ("level=notice", "format=json", "analyze=on", "buffers=on", "min_duration=0"):
        connection.execute(f"SET auto_explain.log_{one}")
    return plans


def scans(node):
    if node.get("Relation Name") == "chronos_outbox" and "Scan" in node["Node Type"]:
        yield node
    for child in node.get("Plans", ()):
        yield from scans(child)


@on_postgresql
@pytest.mark.parametrize("state", STATES)
def test_no_statement_reads_much_more_than_its_batch(db, dsn, name, state):
    with in_state(dsn, state, name, ROWS), dsns.connect(dsn) as connection:
        relay = without_sweeps(db, state)
        table = Table(adapt(connection))
        assert relay.reader.has_work(table, relay._held())  # This passes what is parked or held.
        plans = explaining(connection)
        steps(relay, table)
        for topic in (name, "missing", "missing", name):
            with committed(dsn) as sql:
                outbox.publish(sql, topic, b"", message_id="a")
            steps(relay, table)
        relay.reader.oldest_seconds(table)
    assert relay.relayed == ROWS + 2
    found = [(plan["Query Text"][:200], scan) for plan in plans for scan in scans(plan["Plan"])]
    assert len(found) > ROWS // 1000
    for text, scan in found:
        assert scan["Actual Loops"] <= 1, text
        assert scan["Actual Rows"] + scan.get("Rows Removed by Filter", 0) <= 2000, text
        # A stamped row has two versions, on different pages.
        assert scan["Shared Hit Blocks"] + scan["Shared Read Blocks"] <= 5000, text


@on_postgresql
@pytest.mark.parametrize("is_owner", [True, False])
def test_an_idle_poll_reads_no_dead_rows(db, dsn, name, is_owner):
    with in_state(dsn, "long transaction", name, 5000), dsns.connect(dsn) as connection:
        plans = explaining(connection)
        if not is_owner:
            connection.execute(f"CREATE ROLE {name}; GRANT ALL ON chronos_outbox TO {name}")
            connection.execute(f"SET ROLE {name}")
        relay = without_sweeps(db)
        steps(relay, table := Table(adapt(connection)))
        plans.clear()
        assert not relay.step(table)
    assert 0 < sum(scan["Shared Hit Blocks"] for plan in plans for scan in scans(plan["Plan"])) < 20


@pytest.mark.parametrize("dsn", ["sqlite"], indirect=True)
@pytest.mark.parametrize("state", [one for one in STATES if one != "long transaction"])
def test_a_step_on_sqlite_costs_the_same_in_a_large_table(db, dsn, name, state):
    def instructions(rows):
        with in_state(dsn, state, name, rows), dsns.connect(dsn) as connection:
            relay = without_sweeps(db, state)
            table = Table(adapt(connection))
            assert relay.reader.has_work(table, relay._held())
            ticks = []
            connection.set_progress_handler(lambda: ticks.append(1), 100)
            for _ in range(3):
                relay.step(table)
        return len(ticks)

    assert instructions(ROWS) < 1.1 * instructions(4000)


def test_the_rows_of_a_missing_topic_are_parked_a_batch_at_a_time(db, dsn, table, name, caplog):
    with committed(dsn) as sql:
        fill(sql, name, 3000)
        sql.execute("UPDATE chronos_outbox SET topic = 'missing' WHERE id % 2 = 0")
    relay = Relay(db)
    assert steps(relay, table) == 7
    assert relay.relayed == 1500
    assert table.backlog().parked == 1500
    assert caplog.text.count("is parked, with 499 more") == 3


def test_a_topic_is_tried_with_one_row_when_its_hold_ends(db, dsn, table, name):
    with committed(dsn) as sql:
        fill(sql, ASIDE, 10)
        fill(sql, name, 10)
    relay = without_sweeps(db, "held")
    steps(relay, table)
    del relay._held
    relay.step(table)
    assert [row.topic for row in table.stamped()] == [ASIDE]


@pytest.fixture
def past_a_parked_row(db, dsn, table, name):
    """A relay whose floor is above the parked publish of "a" to a topic that exists by now."""
    with committed(dsn) as sql:
        outbox.publish(sql, f"{name}-late", "parked", message_id="a")
        fill(sql, name, 1500)
    steps(Relay(db), table)
    db.create_topic(f"{name}-late")
    with committed(dsn) as sql:
        fill(sql, name, 1)
    steps(relay := without_sweeps(db), table)
    assert relay.reader._floor(frozenset()) > 1000
    return relay


def test_a_retried_row_below_the_floor_goes_first(db, dsn, table, name, past_a_parked_row):
    table.retry()
    with committed(dsn) as sql:
        outbox.publish(sql, f"{name}-late", "later")
    steps(past_a_parked_row, table)
    assert payloads(db, f"{name}-late", 2) == ["parked", "later"]


def test_a_cancel_supersedes_a_parked_row_below_the_floor(dsn, table, name, past_a_parked_row):
    with committed(dsn) as sql:
        outbox.cancel(sql, f"{name}-late", "a")
    steps(past_a_parked_row, table)
    assert table.backlog() == (0, 0, 0)


@on_postgresql
def test_a_sweep_finds_a_row_that_was_put_below_the_floor(dsn, table, name, past_a_parked_row):
    with committed(dsn) as sql:
        sql.execute("ALTER TABLE chronos_outbox ALTER id RESTART 7")
        fill(sql, name, 1)
        sql.execute("ALTER TABLE chronos_outbox ALTER id RESTART 9000")
        fill(sql, name, 1)
    past_a_parked_row.reader._next_sweep_s = 0
    steps(past_a_parked_row, table)
    assert table.backlog().waiting == 0


@pytest.mark.parametrize("seed", [1, *map(soak, range(2, 6))])
def test_a_freed_row_precedes_the_later_rows_of_its_event(db, dsn, table, name, seed):
    chance = random.Random(seed)
    late = f"{name}-late"
    with committed(dsn) as sql:
        for number in range(60):
            outbox.publish(sql, late, b"", message_id=f"e{number}", after="3d")
    steps(relay := without_sweeps(db), table)
    db.create_topic(late)
    for number in chance.sample(range(20), 6):
        is_cancelled = chance.random() < 0.5
        with committed(dsn) as sql:
            fill(sql, name, 1100)
        steps(relay, table)
        with committed(dsn) as sql:
            sql.execute("UPDATE chronos_outbox SET error = NULL WHERE id = " + str(number + 1))
            if is_cancelled:
                outbox.cancel(sql, late, f"e{number}")
            else:
                outbox.reschedule(sql, late, f"e{number}", after=0)
        steps(relay, table)
        state = "cancelled" if is_cancelled else "fired"
        assert table.find(f"e{number}") is None
        until(
            lambda id_=f"e{number}", state=state: getattr(db.get(late, id_), "state", "") == state
        )


def test_a_stamped_cancel_supersedes_a_row_that_is_then_freed(
    db, dsn, table, name, past_a_parked_row
):
    with committed(dsn) as sql:
        outbox.cancel(sql, f"{name}-late", "a")
    past_a_parked_row.step(table)
    with committed(dsn) as sql:
        sql.execute("UPDATE chronos_outbox SET error = NULL")
    steps(past_a_parked_row, table)
    with committed(dsn) as sql:
        outbox.publish(sql, f"{name}-late", "later")
    steps(past_a_parked_row, table)
    assert payloads(db, f"{name}-late", 1) == ["later"]


@pytest.mark.parametrize(
    ("dsn", "restart"),
    [
        ("postgresql", "TRUNCATE chronos_outbox RESTART IDENTITY"),
        ("postgresql", "SELECT setval('chronos_outbox_id_seq', 1)"),
        ("sqlite", "DELETE FROM sqlite_sequence"),
    ],
    indirect=["dsn"],
)
def test_rows_keep_their_order_when_the_ids_restart(db, dsn, table, name, restart):
    db.create_topic(other := f"{name}-other")
    with committed(dsn) as sql:
        fill(sql, other, 1500)
    steps(relay := without_sweeps(db), table)
    with committed(dsn) as sql:
        sql.execute(restart)
        outbox.publish(sql, name, "first")
        fill(sql, other, 1600)
        outbox.publish(sql, name, "second")
    steps(relay, table)
    assert payloads(db, name, 2) == ["first", "second"]


@on_postgresql
def test_a_batch_of_a_backlog_takes_eight_statements(db, dsn, name):
    def execute(statement, values):
        statements.append(statement)
        return sql.execute(statement, values)

    statements = []
    with in_state(dsn, "never analyzed", name, 5000), dsns.connect(dsn) as connection:
        sql = adapt(connection)
        table = Table(replace(sql, execute=execute))
        relay = without_sweeps(db)
        relay.step(table)
        relay.reader._next_survey_s = math.inf
        statements.clear()
        for _ in range(4):
            relay.step(table)
    assert relay.relayed == 4000
    assert len(statements) == 4 * 8


def test_a_batch_of_a_released_relay_is_not_sent_twice(db, dsn, table, name):
    with committed(dsn) as sql:
        outbox.publish(sql, name, "repeated")
        sql.execute(f"UPDATE chronos_outbox SET batch = 'outbox-{name}'")
        outbox.publish(sql, name, "next")
    with db.transaction(id=f"outbox-{name}") as tx:
        tx.publish(name, "sent")
    steps(Relay(db), table)
    assert payloads(db, name, 2) == ["sent", "next"]


class Writers:
    """Transactions that write, commit and roll back at random."""

    def __init__(self, connections, topic, chance):
        self._open = {connection: [] for connection in connections}
        self._topic = topic
        self._chance = chance
        self.committed = []
        #: By row: the rows that must be sent before it.
        self.earlier = {}

    def act(self):
        [sql] = self._chance.choices(list(self._open), [1, 2, 4, 8])
        rows = self._open[sql]
        draw = self._chance.random()
        if draw < 0.65:
            row = str(len(self.earlier))
            self.earlier[row] = {*rows, *self.committed}
            sql.execute("SAVEPOINT nested")
            outbox.publish(sql, self._topic, row)
            rows.append(row)
        elif draw < 0.95:
            sql.commit()
            self.committed += rows
            rows.clear()
        else:
            sql.rollback()
            rows.clear()


@on_postgresql
@pytest.mark.parametrize("seed", [1, 2, *map(soak, range(3, 13))])
def test_rows_that_commit_between_any_statements_keep_their_order(db, dsn, name, seed, monkeypatch):
    def execute(statement, values):
        while len(writers.earlier) < 600 and chance.random() < 0.4:
            writers.act()
        return sql.execute(statement, values)

    monkeypatch.setattr("chronosdb.contrib.outbox.reader._STRIDE", 1)
    chance = random.Random(seed)
    with ExitStack() as stack:
        writers = Writers([stack.enter_context(connect(dsn)) for _ in range(4)], name, chance)
        sql = adapt(stack.enter_context(dsns.connect(dsn)))
        table = Table(replace(sql, execute=execute))
        relays = [without_sweeps(db) for _ in range(1 + seed % 2)]
        while len(writers.earlier) < 600:
            chance.choice(relays).step(table)
        steps(relays[0], table)
        assert relays[0].reader._floor(frozenset()) > 500
        assert table.backlog().waiting == 0
    sent = payloads(db, name, len(writers.committed))
    assert sorted(sent) == sorted(writers.committed)
    assert [row for at, row in enumerate(sent) if not writers.earlier[row] <= set(sent[:at])] == []
