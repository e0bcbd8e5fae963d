"""What must go on working beside an overload: probes, running jobs, the status and the leaders."""

import http.client
import logging
import ssl
import time
from collections import Counter
from contextlib import closing
from functools import partial
from typing import Final

import anyio

from bench.case import Figures
from bench.entrances.callers import TOPIC, Callers
from bench.entrances.servers import Servers
from chronosdb.client import ChronosError, Client, Delivery, Worker

_JOBS: Final = "jobs"
#: Each job outlasts its ack timeout, and so needs renewals.
_ACK_TIMEOUT_MS: Final = 5000
_JOB_S: Final = 12
#: The readiness probe of `configs/kubernetes`, which is stricter than the liveness probe.
_PERIOD_S: Final = 5
_PROBE_S: Final = 3


async def watch(servers: Servers, seconds: float) -> Figures:
    """Return the counts of what went wrong."""
    logging.disable(logging.WARNING)  # The worker warns of the jobs that the end interrupts.
    starts = Counter[str]()
    failed = Counter({"failed probes": 0, "failed statuses": 0})

    worker = Worker()

    @worker.handler(_JOBS, group="g", concurrency=8)
    async def work(event: Delivery) -> None:
        starts[event.message_id] += 1
        await anyio.sleep(_JOB_S)

    async with Callers(servers, 0).connect() as db, anyio.create_task_group() as tasks:
        await db.create_topic(_JOBS, 3, ack_timeout_ms=_ACK_TIMEOUT_MS)
        for after_s in range(0, int(seconds), _JOB_S // 2):
            await db.publish(_JOBS, b"", after=after_s)
        epochs = await _epochs(db)
        tasks.start_soon(partial(worker.run, db, signals=False))
        with anyio.move_on_after(seconds):
            while True:
                for port in servers.probe_ports:
                    is_ready = await anyio.to_thread.run_sync(_is_ready, port, servers.ca_file)
                    failed["failed probes"] += not is_ready
                failed["failed statuses"] += not await _are_all_up(db)
                await anyio.sleep(_PERIOD_S)
        failed["leader changes"] = await _epochs(db) - epochs
        failed["repeated jobs"] = starts.total() - len(starts)
        tasks.cancel_scope.cancel()
    return {**failed, "jobs": len(starts)}


async def _epochs(db: Client) -> int:
    return sum(one.epoch for one in await db.cluster.topic(TOPIC))


async def _are_all_up(db: Client) -> bool:
    try:
        return all(one.kind != "node_down" for one in (await db.cluster.status()).problems or ())
    except ChronosError:
        return False


def _is_ready(port: int, ca_file: str | None) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=_PROBE_S)
    if ca_file:
        tls = ssl.create_default_context(cafile=ca_file)
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=_PROBE_S, context=tls)
    deadline_s = time.monotonic() + _PROBE_S
    try:
        with closing(connection):
            connection.request("GET", "/ready")
            return connection.getresponse().status == 200 and time.monotonic() < deadline_s
    except OSError:
        return False
