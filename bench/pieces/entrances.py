"""Measure the CPU time of single events at each entrance, beside Starlette and PostgreSQL."""

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import anyio

from bench.case import Case, Figures, Piece
from bench.entrances.callers import TOPIC, Callers
from bench.entrances.servers import Servers, Setup, chronosdb, table_service
from bench.errors import BenchError
from bench.lab import Lab
from bench.peers.postgres import Postgres

_Serve: TypeAlias = Callable[[Lab], AbstractContextManager[Servers]]

WORKS: Final = {
    "native-publish": Callers.native_publish,
    "kafka-publish": Callers.kafka_publish,
    "http-publish": Callers.http_publish,
    "http-connect": Callers.http_connect,
    "native-job": Callers.native_job,
    "kafka-job": Callers.kafka_job,
    "http-job": Callers.http_job,
    "webhook": Callers.webhook,
}
_PARTITIONS: Final = 6
_WARM_S: Final = 2.0


def piece(
    *,
    work: Sequence[str] = (),
    callers: int = 32,
    seconds: float = 5.0,
    nodes: int = 1,
    workers: int = 1,
    secure: bool = False,
    checkout: Path | None = None,
) -> Piece:
    """Build a case for each workload and each system that serves it."""
    setup = Setup(nodes, workers, secure)
    cases = []
    for name in work or WORKS:
        systems: dict[str, _Serve] = {"ChronosDB": partial(chronosdb, setup, None)}
        if checkout is not None:
            systems["other checkout"] = partial(chronosdb, setup, checkout)
        if name.startswith("http") and Postgres.missing() is None:
            systems["Starlette and PostgreSQL"] = partial(table_service, setup)
        for system, serve in systems.items():
            cases.append(
                Case(f"{name}, {system}", partial(_measure, serve, name, callers, seconds))
            )
    # Each setup has its own table in the record.
    parts = {f"{nodes} nodes": nodes > 1, f"{workers} workers": workers > 1, "secure": secure}
    table = ", ".join(["entrances", *(part for part, applies in parts.items() if applies)])
    title = (
        f"{table}: {callers} callers with one call in flight each, and the CPU time of all servers."
        " A job is published, taken and acked; http-connect publishes on a new connection"
    )
    return Piece(table, title, cases)


def _measure(serve: _Serve, work: str, count: int, seconds: float, lab: Lab) -> Figures:
    with serve(lab) as servers:
        return lab.run_here(_call, servers, work, count, seconds)


async def _call(servers: Servers, work: str, count: int, seconds: float) -> Figures:
    callers = Callers(servers, _WARM_S + seconds)
    if servers.native:
        async with callers.connect() as db:
            await db.create_topic(TOPIC, _PARTITIONS)
            await db.count_pending(TOPIC)  # Waits until the partitions are open.
    async with anyio.create_task_group() as tasks:
        for number in range(count):
            tasks.start_soon(WORKS[work], callers, number)
        try:
            return await _observe(servers, callers, seconds)
        finally:
            callers.going = False


async def _observe(servers: Servers, callers: Callers, seconds: float) -> Figures:
    while not callers.finished:  # noqa: ASYNC110 - some callers are threads
        await anyio.sleep(0.1)
    await anyio.sleep(_WARM_S)
    before_s = servers.cpu_s()
    before = callers.finished
    began_s = time.monotonic()
    await anyio.sleep(seconds)
    if not (events := callers.finished - before):
        raise BenchError(f"no call finished within {seconds:g} s")
    return {
        "server CPU µs/event": (servers.cpu_s() - before_s) / events * 1e6,
        "events/s": events / (time.monotonic() - began_s),
    }
