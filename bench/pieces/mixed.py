"""Compare how job libraries treat a backlog in which a few long jobs stand among short ones.

A job is *passed over* from the first start of a later job until its own start. That happens to the
jobs that a worker has fetched before it begins a long one.
"""

import importlib.util
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Final, NamedTuple

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import WORK_S_MAX, Lab
from bench.peers.jobs.mixed import LONG_JOBS, SHORT_S
from bench.peers.server import ROOT
from bench.pieces.jobs import on_node, on_redis

PASSED_OVER: Final = "passed over for 2 s"
ALL_STARTED: Final = "all started after s"

_WORKERS: Final = 4
_PASSED_OVER_S: Final = 2
_PROGRAM: Final = (sys.executable, "-c", "from bench.peers.jobs.mixed import main; main()")


class _System(NamedTuple):
    name: str
    library: str
    scheme: str
    server: Callable[[Lab], AbstractContextManager[str]]


_SYSTEMS: Final = (
    _System("ChronosDB", "chronosdb", "", on_node),
    _System("Celery on ChronosDB", "celery", "chronos", on_node),
    _System("Celery on Redis", "celery", "redis", on_redis),
    _System("Dramatiq", "dramatiq", "", on_redis),
)


def piece(events: int = 1200, seconds: float = 15.0) -> Piece:
    """Build a case for each library that is installed. A long job takes `seconds`."""
    cases = []
    for system in _SYSTEMS:
        if importlib.util.find_spec(system.library) is None:
            print(f"skipped: {system.name}: make bench-peers installs it", file=sys.stderr)
        else:
            cases.append(Case(system.name, partial(_measure, events, seconds, system)))
    title = (
        f"mixed: {_WORKERS} workers with one slot each share {events:,} jobs of"
        f" {SHORT_S * 1000:g} ms, of which {len(LONG_JOBS)} take {seconds:g} s instead"
    )
    return Piece("mixed", title, cases, strict=False)


def passed_over_s(starts_s: Mapping[int, float]) -> list[float]:
    """Return for how long each job was passed over, given their starts by number. The last is first."""
    backwards = [starts_s[number] for number in sorted(starts_s, reverse=True)]
    return [own - first for own, first in zip(backwards, accumulate(backwards, min), strict=True)]


def _measure(jobs: int, long_s: float, system: _System, lab: Lab) -> Figures:
    with system.server(lab) as address, lab.home() as home, ExitStack() as stack:
        times = home / "times"
        log = home / "worker.log"
        times.touch()
        output = stack.enter_context(log.open("wb"))
        env = os.environ | {
            "BENCH_ADDRESS": address,
            "BENCH_TIMES": str(times),
            "BENCH_LIBRARY": system.library,
            "BENCH_SCHEME": system.scheme,
        }
        start = partial(subprocess.Popen, cwd=ROOT, env=env, stdout=output, stderr=output)
        deadline_s = time.monotonic() + WORK_S_MAX

        def enqueue(first: int, count: int) -> None:
            if start([*_PROGRAM, "enqueue", str(first), str(count), str(long_s)]).wait():
                raise BenchError(f"the client failed: {log.read_text()[-500:]}")

        def pause() -> None:
            if time.monotonic() > deadline_s:
                raise BenchError(f"the workers did not run all jobs: {log.read_text()[-500:]}")
            time.sleep(1)

        for _ in range(_WORKERS):
            stack.callback(_kill, start([*_PROGRAM, "work"], start_new_session=True))
        # A job with a negative number records its worker, which shows that all of them are ready.
        while len(_starts_s(times)) < _WORKERS:
            enqueue(-40, 40)
            pause()
        enqueue(0, jobs)
        while len(starts_s := {n: s for n, s in _starts_s(times).items() if n >= 0}) < jobs:
            pause()
    waits_s = passed_over_s(starts_s)
    return {
        PASSED_OVER: sum(wait_s > _PASSED_OVER_S for wait_s in waits_s),
        "longest s": max(waits_s),
        ALL_STARTED: max(starts_s.values()) - min(starts_s.values()),
    }


def _starts_s(times: Path) -> dict[int, float]:
    rows = (line.split() for line in times.read_text().split("\n")[:-1])
    return {round(float(number)): float(start_s) for number, start_s in rows}


def _kill(worker: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)  # Celery has a child process.
    worker.wait()
