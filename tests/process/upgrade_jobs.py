"""Long jobs that run during a rolling upgrade, on a worker of each version."""

from __future__ import annotations

from contextlib import ExitStack, asynccontextmanager

import click
import trio

from chronosdb.client import connect
from tests.process.long_jobs import APPLICATION, MODES, count_outcomes, keep_busy, until_drained
from tests.process.programs import Program

_LONGEST_S = 10


@asynccontextmanager
async def long_jobs(directory, cluster, versions, outcomes):
    """Keep a worker of each version busy during the block, and then add to the dict `outcomes`."""
    (directory / "app.py").write_text(APPLICATION)
    pki = cluster.pki
    login = ("--tls-ca", pki.ca, "--token-file", pki.token_file) if pki else ()
    command = (directory, cluster.servers, "chronos", *login, "worker", "app:worker")
    published = set()
    stop = trio.Event()
    async with connect(cluster.servers, timeout=60, **cluster.credentials) as db:
        for mode in MODES:
            await db.create_topic(mode, 2, max_attempts=100, ack_timeout_ms=30_000)
        with ExitStack() as stack:
            fleet = [stack.enter_context(Program(*command, wrapper=one)) for one in versions]
            for worker in fleet:
                await worker.prints(" handles ", len(MODES))
            async with trio.open_nursery() as nursery:
                for mode in MODES:
                    nursery.start_soon(keep_busy, db, mode, _LONGEST_S, published, stop)
                yield
                stop.set()
            await until_drained(db, _LONGEST_S)
            outcomes |= count_outcomes(published, fleet)
        for mode in MODES:  # The checker expects every log to belong to the recorded load.
            await db.delete_topic(mode)
    click.echo("long jobs: " + ", ".join(f"{count:,} {name}" for name, count in outcomes.items()))
