"""Measure how fast two workers drain quick jobs, near the node and far from it.

The node keeps a worker's buffer small, which must not slow down quick handlers. To compare with a
release, run this piece with the Python of an environment in which that release is installed.
"""

import os
import subprocess
import sys
import time
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Final

import anyio

from bench.case import Case, Figures, Piece
from bench.distance import distant
from bench.lab import Lab
from bench.peers.server import ROOT
from bench.pieces.celery import APP, WORKER, run_times_s
from chronosdb.client import Event, Worker, connect

if TYPE_CHECKING:
    from chronosdb.wire.choices import Mode

_NAME: Final = "bench"
_WORKERS: Final = 2
_PARTITIONS: Final = 4
_MODES: Final[tuple[Mode, ...]] = ("shared", "ordered", "keyed", "fair")
_KEYS: Final = 1000
_ROUND_TRIPS_MS: Final = (0, 10, 50)
_CREDITS: Final = 2000
#: The time that a client process has for its imports.
_START_S: Final = 1.5


def piece(events: int = 100_000, seconds: int = 3) -> Piece:
    """Build a case for each kind of worker, group mode and round trip time."""
    cases = []
    for round_trip_ms in _ROUND_TRIPS_MS:
        measure = partial(_measure, events, seconds, round_trip_ms)
        for kind, mode in product(("async", "def"), _MODES):
            work = partial(measure, mode, threaded=kind == "def")
            cases.append(Case(f"{kind}, {mode}, {round_trip_ms} ms", work))
        cases += [
            Case(f"credits, {round_trip_ms} ms", partial(measure, "shared", limit=_CREDITS)),
            Case(f"Celery, {round_trip_ms} ms", partial(_celery, events // 25, round_trip_ms)),
        ]
    title = f"buffers: {_WORKERS} workers run empty jobs from a backlog, for up to {seconds} s"
    return Piece("buffers", title, cases)


def _away(address: str, round_trip_ms: int) -> AbstractContextManager[str]:
    return distant(address, round_trip_ms / 1000) if round_trip_ms else nullcontext(address)


def _measure(
    events: int,
    seconds: int,
    round_trip_ms: int,
    mode: Mode,
    lab: Lab,
    *,
    threaded: bool = False,
    limit: int | None = None,
) -> Figures:
    with lab.node() as node, _away(node.address, round_trip_ms) as address:
        lab.run(_fill, node.address, events)
        start_s = time.monotonic() + _START_S
        work = partial(_work, address, mode, start_s, seconds, threaded=threaded, limit=limit)
        ended = [one.result() for one in [lab.start(work) for _ in range(_WORKERS)]]
    times_s = [at_s for one in ended for at_s in one]
    return {"jobs/s": len(times_s) / (max(times_s) - min(times_s))}


async def _fill(address: str, events: int) -> None:
    async with connect(address) as db:
        await db.create_topic(_NAME, _PARTITIONS)
        keys = (str(number % _KEYS) for number in range(events))
        await db.publish_many(_NAME, [Event(payload=bytes(256), key=key) for key in keys])


async def _work(
    address: str, mode: Mode, start_s: float, seconds: int, *, threaded: bool, limit: int | None
) -> list[float]:
    """Run a worker from `start_s` on, and return the time at which each job began."""
    times_s: list[float] = []

    def note(_event: object) -> None:
        times_s.append(time.monotonic())

    async def note_async(_event: object) -> None:
        times_s.append(time.monotonic())

    worker = Worker()
    worker.handler(_NAME, group=_NAME, mode=mode, credits=limit)(note if threaded else note_async)
    async with connect(address) as db:
        await anyio.sleep(max(0, start_s - time.monotonic()))
        async with worker.running(db):
            await anyio.sleep(seconds)
            return times_s.copy()


def _celery(tasks: int, round_trip_ms: int, lab: Lab) -> Figures:
    with lab.node() as node, lab.home() as home, ExitStack() as stack:
        times = home / "times"
        log = home / "worker.log"
        times.touch()
        output = stack.enter_context(log.open("wb"))
        env = os.environ | {
            "BENCH_TIMES": str(times),
            "CELERY_BROKER_URL": f"chronos://{node.address}",
        }
        subprocess.check_output([sys.executable, "-m", APP, str(tasks), "0"], cwd=ROOT, env=env)
        env["CELERY_BROKER_URL"] = "chronos://" + stack.enter_context(
            _away(node.address, round_trip_ms)
        )
        for number in range(_WORKERS):
            command = [*WORKER, "--prefetch-multiplier=4", f"--hostname=w{number}"]
            worker = subprocess.Popen(command, cwd=ROOT, env=env, stdout=output, stderr=output)
            stack.enter_context(worker)
            stack.callback(worker.kill)
        times_s = run_times_s(worker, times, log, tasks)
    return {"jobs/s": len(times_s) / (times_s[-1] - times_s[0])}
