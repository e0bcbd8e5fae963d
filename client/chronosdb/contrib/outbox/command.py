"""`chronos outbox`, a plug-in of the command line."""

from __future__ import annotations

import logging
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import click

from chronosdb.client import sync
from chronosdb.client.cli import App, Group, pass_app
from chronosdb.contrib.outbox.dsn import SqlError, open_table
from chronosdb.contrib.outbox.relay import POLL_S, PROBE_TIMEOUT_S, Relay, log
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
    with _table(dsn, create=True):
        _report(app, "the table chronos_outbox is ready", {"table": "chronos_outbox"})


@outbox.command()
@_dsn
@click.option(
    "--poll",
    "poll_ms",
    type=click.IntRange(1, 60_000),
    default=round(POLL_S * 1000),
    show_default=True,
    metavar="MS",
    help="Milliseconds between looks at an empty table.",
)
@click.option("--http", metavar="HOST:PORT", help="Serve Prometheus /metrics.")
@pass_app
def run(app: App, dsn: str, poll_ms: int, http: str | None) -> None:
    """Relay each committed row once and in order, until SIGTERM or Ctrl-C.

    Creates the table if it is missing. Once started, it waits out outages of either database.
    Several relays can serve one PostgreSQL table, if they connect to ChronosDB as the same user.
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    with _table(dsn, create=True):
        pass
    credentials = app.credentials.connect_arguments()
    with sync.connect(app.server, timeout=app.timeout_s, **credentials) as db:
        probe = sync.connect(app.server, timeout=PROBE_TIMEOUT_S, lazy=True, **credentials)
        relay = Relay(db, partial(open_table, dsn), probe=probe)
        if http is not None:
            _serve(http, relay, dsn)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: relay.stop())
        log.info("relaying the outbox to %s", app.server)
        relay.run(poll_ms / 1000)
        log.info("stopped after %d rows", relay.relayed)


@outbox.command()
@_dsn
@pass_app
def status(app: App, dsn: str) -> None:
    """Show the backlog, and the first 100 parked rows with their reasons."""
    with _table(dsn) as table:
        backlog = table.backlog()
        parked = table.parked(_PARKED_SHOWN)
    if app.json:
        app.output.json(backlog._asdict() | {"parked_rows": [row._asdict() for row in parked]})
        return
    oldest = f", the oldest for {backlog.oldest_seconds:.1f} s" if backlog.waiting else ""
    app.output.key_values([("waiting", f"{backlog.waiting}{oldest}"), ("parked", backlog.parked)])
    if parked:
        app.output.table([name.upper() for name in Parked._fields], parked)


@outbox.command()
@_dsn
@pass_app
def retry(app: App, dsn: str) -> None:
    """Have the parked rows relayed again, after you have removed the cause."""
    with _table(dsn) as table:
        count = table.retry()
    _report(app, f"parked rows that wait again: {count}", {"retried": count})


@contextmanager
def _table(dsn: str, *, create: bool = False) -> Iterator[Table]:
    try:
        with open_table(dsn) as table:
            if create:
                _create(table)
            elif not table.exists():
                raise click.ClickException(
                    "this database has no outbox: check --dsn, or run `chronos outbox init`"
                )
            yield table
    except SqlError as error:
        raise click.ClickException(str(error)) from None


def _create(table: Table) -> None:
    try:
        table.create()
    except Exception:
        # PostgreSQL's IF NOT EXISTS fails if another relay creates the table at the same moment.
        if not table.exists():
            raise


def _serve(address: str, relay: Relay, dsn: str) -> None:
    from chronosdb.contrib.outbox.metrics import serve_metrics  # noqa: PLC0415 - slow to import

    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal() and int(port) < 65_536):
        raise click.UsageError("--http must be HOST:PORT, such as 127.0.0.1:9464")
    try:
        serve_metrics(host.strip("[]"), int(port), relay, dsn)
    except OSError as error:
        raise click.ClickException(f"cannot listen on {address}: {error.strerror}") from None


def _report(app: App, text: str, value: object) -> None:
    if app.json:
        app.output.json(value)
    else:
        app.output.text([text])
