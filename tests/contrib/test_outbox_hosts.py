"""`chronos outbox run` and `chronos_worker` meet the same faults, with their default deadlines."""

import json
import shutil
from contextlib import ExitStack, closing

import pytest

from chronosdb.client import sync
from chronosdb.client.cli.app import run
from chronosdb.contrib import outbox
from chronosdb.contrib.outbox.dsn import connect, open_table
from chronosdb.contrib.outbox.relay import Relay
from chronosdb.contrib.outbox.service import Service
from tests.contrib.conftest import running_postgresql
from tests.contrib.django_site import backend, database_at, settings_of, write_site
from tests.contrib.outbox_support import committed
from tests.contrib.sql_faults import Address, switch_over
from tests.process.harness import free_port, http_get
from tests.process.programs import Program
from tests.support.prometheus import fired_if_lasting, needs_promtool
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long


@pytest.fixture(params=["command", "django"])
def start(request, tmp_path, server, name):
    """A function that starts a relay, and returns it once it has sent a row."""

    def start(dsn, *flags):
        with committed(dsn) as sql:
            outbox.create_table(sql)
        write_site(tmp_path, settings_of(backend(server, name, outbox=True), database_at(dsn)))
        words = ["python", "manage.py", "chronos_worker", "--grace", "5"]
        if request.param == "command":
            words = ["chronos", "outbox", "run", "--dsn", dsn]
        relay = stack.enter_context(Program(tmp_path, server, *words, *flags))
        send_a_row(dsn, name)
        until(lambda: "relaying" in relay.output or " handles " in relay.output)
        return relay

    with sync.connect(server) as db, ExitStack() as stack:
        db.create_topic(name)
        yield start


@pytest.fixture
def address(postgresql):
    port = database_at(postgresql)["PORT"]
    with Address(int(port)) as proxy:
        proxy.dsn = postgresql.replace(f":{port}", f":{proxy.port}")
        yield proxy


def send_a_row(dsn, topic, within_s=60):
    with committed(dsn) as sql:
        outbox.publish(sql, topic, b"")
    with open_table(dsn) as table:
        until(lambda: not table.backlog().waiting, within_s)


def test_a_connection_that_goes_silent_between_polls_is_replaced_at_once(
    start, address, postgresql, name
):
    relay = start(address.dsn)
    address.silence_at = b"SHOW"
    until(lambda: address.silence_at is None)
    send_a_row(postgresql, name, within_s=10)
    assert "the outbox relay reconnects: PostgreSQL has not answered" in relay.output


@pytest.mark.parametrize("statement", [b"LIMIT 1", soak(b"DELETE")], ids=["poll", "in its turn"])
def test_a_silent_connection_delays_a_row_by_less_than_a_minute(
    start, address, postgresql, name, statement
):
    relay = start(address.dsn)
    address.silence_at = statement
    until(lambda: statement == b"DELETE" or address.silence_at is None)
    send_a_row(postgresql, name)
    assert "PostgreSQL has not answered within 15 s" in relay.output


def test_sigterm_ends_a_relay_whose_connection_is_silent(start, address):
    relay = start(address.dsn)
    address.silence_at = b"LIMIT 1"
    until(lambda: address.silence_at is None)
    relay.process.terminate()
    assert relay.process.wait(5) == 0


@pytest.mark.parametrize(("read_only", "within_s"), [(True, 10), soak(False, 30)])
def test_a_relay_follows_a_switchover(start, name, read_only, within_s):
    with running_postgresql() as old, running_postgresql(old) as new, Address(old.port) as address:
        start(f"postgresql://postgres@127.0.0.1:{address.port}/postgres")
        switch_over(address, old, new, read_only=read_only)
        send_a_row(new.url, name, within_s)


def test_a_relay_that_cannot_log_in_again_keeps_its_connection(start, postgresql, name):
    with committed(postgresql) as sql:
        sql.execute(f"CREATE ROLE {name} LOGIN SUPERUSER")
    relay = start(postgresql.replace("postgres@", f"{name}@"))
    with committed(postgresql) as sql:
        sql.execute(f"ALTER ROLE {name} NOLOGIN")
    until(lambda: "cannot open another SQL connection" in relay.output, 60)
    send_a_row(postgresql, name)
    with committed(postgresql) as sql:
        sql.execute("ALTER TABLE chronos_outbox RENAME TO away")
    until(lambda: "the outbox relay failed" in relay.output)
    with committed(postgresql) as sql:
        sql.execute("ALTER TABLE away RENAME TO chronos_outbox")
    send_a_row(postgresql, name)


def test_an_outage_of_the_node_costs_no_sql_connection(postgresql, name, caplog):
    def connect_once():
        opened.append(connect(postgresql))
        return opened[-1]

    opened = []
    with committed(postgresql) as sql:
        outbox.create_table(sql)
        outbox.publish(sql, name, b"")
    with (
        closing(sync.connect(f"127.0.0.1:{free_port()}", timeout=0.1, lazy=True)) as db,
        Service(Relay(db), connect_once, 10).running(),
    ):
        until(lambda: caplog.text.count("the outbox relay failed") >= 2)
    assert len(opened) == 1


@pytest.mark.parametrize("dsn", ["sqlite"], indirect=True)
@pytest.mark.soak
def test_a_relay_follows_a_replaced_file(start, dsn, name):
    start(dsn)
    path = dsn.removeprefix("sqlite:///")
    shutil.move(shutil.copy(path, f"{path}.restored"), path)
    send_a_row(dsn, name)


def alerts(page):
    return fired_if_lasting({"relay": page}, 3, "outbox-alerts.yml")


@needs_promtool
async def test_a_stall_is_logged_and_raises_alerts(start, postgresql, name):
    async def raised():
        return alerts((await http_get(http, "/metrics"))[1])

    relay = start(postgresql, "--poll", "50", "--http", http := f"127.0.0.1:{free_port()}")
    assert await raised() == set()
    send_a_row(postgresql, "missing")
    with open_table(postgresql) as frozen, frozen.turn(wait=True):
        with committed(postgresql) as sql:
            outbox.publish(sql, name, b"")
            sql.execute("UPDATE chronos_outbox SET created_ms = created_ms - 61000")
        await relay.prints("the oldest outbox row has waited")
        assert await raised() == {"OutboxParked", "OutboxStalled"}
    with committed(postgresql) as sql:
        sql.execute("DROP TABLE chronos_outbox")
    assert await raised() == {"OutboxUnreachable"}


@needs_promtool
def test_an_alert_fires_without_any_relay():
    assert alerts(None) == {"OutboxNoRelay"}


def test_a_relay_and_the_status_name_another_outbox(start, postgresql, name, capsys):
    with committed(postgresql) as sql:
        sql.execute("CREATE SCHEMA app; SET search_path = app")
        outbox.create_table(sql)
    other = f"{name}.app.chronos_outbox"
    assert other in start(postgresql).output
    assert run(["outbox", "status", "--dsn", postgresql]) == 0
    assert other in capsys.readouterr().out
    assert run(["outbox", "status", "--dsn", postgresql, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["other_tables"] == [other]


async def test_a_relay_says_where_it_creates_a_table(tmp_path, server, dsn, name):
    place = "shop.db" if dsn.startswith("sqlite") else f"{name}.public.chronos_outbox"
    with Program(tmp_path, server, "chronos", "outbox", "run", "--dsn", dsn) as relay:
        await relay.prints("WARNING created the outbox table")
        assert place in relay.output
