"""`chronos outbox`, a plug-in of the command line."""

import logging
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final

import click

from chronosdb.client import sync
from chronosdb.client.cli import App, Group, pass_app
from chronosdb.contrib.outbox.dsn import SqlError, connect, open_table
from chronosdb.contrib.outbox.relay import PROBE_TIMEOUT_S, Relay, log
from chronosdb.contrib.outbox.service import POLL_MAX_MS, POLL_MS, CannotListen, Service
from chronosdb.contrib.outbox.table import Parked, Table

_PARKED_SHOWN: Final = 100

_dsn = click.option(
    "--dsn",
    required=True,
    envvar="CHRONOS_OUTBOX_DSN",
    show_envvar=True,
    metavar="URL",
    help="postgresql://USER@HOST/DATABASE or sqlite:///PATH. Keep passwords in the variable.",
)


@click.group(cls=Group)
def outbox() -> None:
    """Relay events that were written in SQL transactions."""


@outbox.command()
@_dsn
@pass_app
def init(app: App, dsn: str) -> None:
    """Create the table chronos_outbox, unless it exists."""
    with _table(dsn, must_exist=False) as table:
        _create(table)
        _report(app, "the table chronos_outbox is ready", {"table": "chronos_outbox"})


@outbox.command()
@_dsn
@click.option(
    "--poll",
    "poll_ms",
    type=click.IntRange(1, POLL_MAX_MS),
    default=POLL_MS,
    show_default=True,
    metavar="MS",
    help="Milliseconds between looks at an empty table.",
)
@click.option("--http", metavar="HOST:PORT", help="Serve Prometheus /metrics.")
@pass_app
def run(app: App, dsn: str, poll_ms: int, http: str | None) -> None:
    """Relay each committed row once and in order, until stopped.

    Creates the table if it is missing. Once started, it waits out outages of either database.
    Several relays can serve one PostgreSQL table, if they connect to ChronosDB as the same user.
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    with _table(dsn, must_exist=False) as table:
        if _create(table):
            log.warning(
                "created the outbox table %r: if your application has one already, check --dsn"
                " and the search path",
                table.location(),
            )
    credentials = app.credentials.connect_arguments()
    with sync.connect(app.server, timeout=app.timeout_s, **credentials) as db:
        probe = sync.connect(app.server, timeout=PROBE_TIMEOUT_S, lazy=True, **credentials)
        relay = Relay(db, probe=probe)
        signals: SimpleQueue[int] = SimpleQueue()  # Its `put` is safe in a signal handler.
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, _frame: signals.put(number))
        try:
            with Service(relay, partial(connect, dsn), poll_ms).running(http):
                log.info("relaying the outbox to %s", app.server)
                _wait_for(signals)
        except CannotListen as error:
            raise click.ClickException(str(error)) from None
        log.info("stopped after %d rows", relay.relayed)


@outbox.command()
@_dsn
@pass_app
def status(app: App, dsn: str) -> None:
    """Show the backlog, and the first 100 parked rows with reasons."""
    with _table(dsn) as table:
        backlog = table.backlog()
        parked = table.parked(_PARKED_SHOWN)
        others = table.namesakes()
    if app.json:
        rows = [row._asdict() for row in parked]
        app.output.json(backlog._asdict() | {"parked_rows": rows, "other_tables": others})
        return
    oldest = f", the oldest for {backlog.oldest_seconds:.1f} s" if backlog.waiting else ""
    app.output.key_values(
        [
            ("waiting", f"{backlog.waiting}{oldest}"),
            ("parked", backlog.parked),
            *(("not counted", name) for name in others),
        ]
    )
    if parked:
        app.output.table([name.upper() for name in Parked._fields], parked)


@outbox.command()
@_dsn
@pass_app
def retry(app: App, dsn: str) -> None:
    """Relay the parked rows again, after you have removed the cause."""
    with _table(dsn) as table:
        count = table.retry()
    _report(app, f"parked rows that wait again: {count}", {"retried": count})


@contextmanager
def _table(dsn: str, *, must_exist: bool = True) -> Iterator[Table]:
    try:
        with open_table(dsn) as table:
            if must_exist and not table.exists():
                raise click.ClickException(
                    "this database has no outbox: check --dsn, or run `chronos outbox init`"
                )
            yield table
    except SqlError as error:
        raise click.ClickException(str(error)) from None


def _create(table: Table) -> bool:
    """Create the table, and return whether it was missing."""
    try:
        return table.create()
    except Exception:
        # PostgreSQL's IF NOT EXISTS fails if another relay creates the table at the same moment.
        if not table.exists():
            raise
        return True


def _wait_for(signals: SimpleQueue[int]) -> None:
    # A signal ends the wait only if the main thread receives it, and never on Windows.
    while True:
        with suppress(Empty):
            signals.get(timeout=0.5)
            return


def _report(app: App, text: str, value: object) -> None:
    if app.json:
        app.output.json(value)
    else:
        app.output.text([text])
