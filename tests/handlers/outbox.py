"""An outbox in SQLite, and its relay, under virtual time."""

import sqlite3
from contextlib import asynccontextmanager, closing
from unittest.mock import patch

import trio

from chronosdb.client import ChronosError
from chronosdb.contrib import outbox
from chronosdb.contrib.outbox import relay, table
from chronosdb.contrib.outbox.sql import adapt
from tests.handlers.threads import run_in_turns

_POLL_S = 0.5


@asynccontextmanager
async def relayed_outbox(stage, db):
    """Yield a connection whose rows a relay sends through `db`."""
    seams = db._seams

    def drain(client):
        own = relay.Relay(client)
        while own.step(table.Table(adapt(sql))):
            pass

    async def run():
        while True:
            await trio.sleep(_POLL_S)
            if sql.execute("select 1 from chronos_outbox where error is null").fetchone():
                try:
                    await run_in_turns(stage, db, drain)
                except ChronosError as error:
                    if not error.retryable:
                        raise

    with (
        closing(sqlite3.connect(":memory:", check_same_thread=False, autocommit=True)) as sql,
        patch.object(relay, "Seams", lambda: seams),
        patch.object(table, "_now_ms", seams.now_ms),
    ):
        outbox.create_table(sql)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            yield sql
            nursery.cancel_scope.cancel()
