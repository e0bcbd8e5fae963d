"""Compare Celery on ChronosDB with Celery on a Redis that syncs before every reply."""

import importlib.util
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Final

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.host import resident_bytes
from bench.lab import WORK_S_MAX, Lab
from bench.peers.redis import plain_redis
from bench.peers.server import ROOT

APP: Final = "bench.peers.celery_app"
WORKER: Final = (
    sys.executable,
    *("-m", "celery"),
    *("--app", APP),
    "worker",
    "--pool=threads",
    "--concurrency=8",
    "--without-gossip",
    "--without-mingle",
    "--without-heartbeat",
)
_DAY_S: Final = 86_400


def piece(events: int = 5000) -> Piece:
    """Build a case for each broker."""
    cases = [
        Case("ChronosDB", partial(_on_chronosdb, events)),
        Case("Redis", partial(_on_redis, events)),
    ]
    title = (
        f"celery: a worker with eight threads and late acks drains {events:,} empty tasks; then one"
        " thread enqueues as many for tomorrow, and as many under ids of its own"
    )
    return Piece("celery", title, cases, baseline=cases[0].name)


def _on_chronosdb(tasks: int, lab: Lab) -> Figures:
    with lab.node() as node, lab.home() as home:
        return _measure(f"chronos://{node.address}", tasks, home)


def _on_redis(tasks: int, lab: Lab) -> Figures:
    if importlib.util.find_spec("redis") is None:
        raise BenchError("redis-py is not installed: pip install redis, or make bench-peers")
    with plain_redis(lab) as port, lab.home() as home:
        return _measure(f"redis://127.0.0.1:{port}", tasks, home)


def run_times_s(worker: subprocess.Popen[bytes], times: Path, log: Path, count: int) -> list[float]:
    """Wait until `count` tasks have run, and return their times. Raises BenchError."""
    deadline_s = time.monotonic() + WORK_S_MAX
    while (text := times.read_text()).count("\n") < count:
        if worker.poll() is not None or time.monotonic() > deadline_s:
            raise BenchError(f"the worker did not run all tasks: {log.read_text()[-500:]}")
        time.sleep(0.25)
    return sorted(map(float, text.split()))


def _measure(url: str, tasks: int, home: Path) -> Figures:
    times = home / "times"
    log = home / "worker.log"
    times.touch()
    env = {**os.environ, "CELERY_BROKER_URL": url, "BENCH_TIMES": str(times)}

    def enqueue_s(count: int, countdown_s: int, *flags: str) -> float:
        command = [sys.executable, "-m", APP, str(count), str(countdown_s), *flags]
        try:
            return float(subprocess.check_output(command, cwd=ROOT, env=env, timeout=WORK_S_MAX))
        except subprocess.SubprocessError as error:
            raise BenchError(f"the client failed: {error}") from None

    enqueue_s(tasks, 0)
    with (
        log.open("wb") as output,
        subprocess.Popen(WORKER, cwd=ROOT, env=env, stdout=output, stderr=output) as worker,
    ):
        try:
            ran_s = run_times_s(worker, times, log, tasks)
            before = resident_bytes(worker.pid)
            delayed_s = enqueue_s(tasks, _DAY_S)
            # Once this task has run, the worker has fetched whatever it will of the others.
            enqueue_s(1, 0)
            run_times_s(worker, times, log, tasks + 1)
            waiting = resident_bytes(worker.pid)
            worker.kill()  # On Redis, it would compete for the cores by fetching the next tasks.
            return {
                "tasks/s": (tasks - 1) / (ran_s[-1] - ran_s[0]),
                "enqueue p50 ms": delayed_s * 1000,
                "with own id, p50 ms": enqueue_s(tasks, _DAY_S, "own") * 1000,
                "worker MB": before / 1e6,
                "worker MB, tasks waiting": waiting / 1e6,
            }
        finally:
            worker.kill()
