"""Compare ChronosDB with Oban, Procrastinate, Dramatiq and Celery, each through its own library.

Each of the others runs with its defaults, and again with its settings for low latency. A library that
is not installed is skipped.
"""

import importlib.util
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import WORK_S_MAX, Lab
from bench.peers.postgres import Postgres
from bench.peers.redis import plain_redis
from bench.peers.server import ROOT, Server
from bench.quantiles import spread

#: Ends the name of a case that has the settings for low latency.
TUNED: Final = ", tuned"

#: Lateness is measured at this many jobs a second, each enqueued `_DELAY_S` before it is due.
_RATE: Final = 50
_DELAY_S: Final = 2
#: The enqueue time is the median of this many jobs for tomorrow.
_TIMED_JOBS: Final = 500
_DAY_S: Final = 86_400
#: The time that a worker gets for its acks before it is killed. Otherwise jobs would run again.
_ACKS_S: Final = 1.0


class _System(NamedTuple):
    name: str
    #: The modules that its application imports.
    needs: tuple[str, ...]
    #: Starts an empty server, and yields its address.
    server: Callable[[Lab], AbstractContextManager[str]]


class _Run(NamedTuple):
    """When a job was due, and when it ran, in epoch seconds."""

    due_s: float
    ran_s: float


def piece(events: int = 5000, seconds: float = 10.0) -> Piece:
    """Build a case for ChronosDB, and two for each library that is installed."""
    measure = partial(_measure, events, seconds)
    cases = [Case(_OURS.name, partial(measure, _OURS, is_tuned=False))]
    for system in _OTHERS:
        if absent := [name for name in system.needs if importlib.util.find_spec(name) is None]:
            advice = "make bench-peers installs it"
            print(f"skipped: {system.name}: {absent[0]} is missing; {advice}", file=sys.stderr)
            continue
        cases.append(Case(system.name, partial(measure, system, is_tuned=False)))
        cases.append(Case(system.name + TUNED, partial(measure, system, is_tuned=True)))
    title = (
        f"jobs: {_RATE} jobs a second for {seconds:g} s, each due {_DELAY_S} s after its enqueue;"
        f" then a worker drains {events:,} jobs; then one caller enqueues {_TIMED_JOBS} for tomorrow"
    )
    return Piece("jobs", title, cases, baseline=_OURS.name, strict=False)


def _measure(jobs: int, seconds: float, system: _System, lab: Lab, *, is_tuned: bool) -> Figures:
    with system.server(lab) as address, lab.home() as home:
        application = _Application(system, address, home, is_tuned=is_tuned)
        application.run("setup")
        with application.worker() as runs:
            application.enqueue(1)
            runs(1)  # The worker is ready.
            count = round(seconds * _RATE)
            application.enqueue(count, _DELAY_S, 1 / _RATE)
            late = spread([(run.ran_s - run.due_s) * 1000 for run in runs(1 + count)[1:]])
            time.sleep(_ACKS_S)
        application.enqueue(jobs)
        with application.worker() as runs:
            drained = runs(jobs)
        return {
            "jobs/s": (len(drained) - 1) / (drained[-1].ran_s - drained[0].ran_s),
            "enqueue p50 ms": application.enqueue(_TIMED_JOBS, _DAY_S) * 1000,
            "late p50 ms": late["p50 ms"],
            "late p99 ms": late["p99 ms"],
        }


class _Application:
    """Runs the commands of one system's program in `peers/jobs/`."""

    def __init__(self, system: _System, address: str, home: Path, *, is_tuned: bool) -> None:
        # Not `-m`: Procrastinate does not support an application in the module `__main__`.
        start = f"from bench.peers.jobs.on_{system.name.lower()} import main; main()"
        self._program = [sys.executable, "-c", start]
        self._times = home / "times"
        self._log = home / "worker.log"
        self._env = os.environ | {
            "BENCH_ADDRESS": address,
            "BENCH_TIMES": str(self._times),
            "BENCH_TUNED": "yes" if is_tuned else "",
        }

    def run(self, *words: object) -> bytes:
        """Run a command to its end, and return its output."""
        command = [*self._program, *map(str, words)]
        try:
            return subprocess.check_output(command, cwd=ROOT, env=self._env, timeout=WORK_S_MAX)
        except subprocess.SubprocessError as error:
            raise BenchError(f"the client failed: {error}") from None

    def enqueue(self, count: int, delay_s: float = 0, pause_s: float = 0) -> float:
        """Enqueue jobs one at a time, and return the median seconds for one."""
        return float(self.run("enqueue", count, delay_s, pause_s))

    @contextmanager
    def worker(self) -> Iterator[Callable[[int], list[_Run]]]:
        """Run a worker. Yield a function that waits until it has run a given number of jobs."""
        self._times.write_bytes(b"")
        with self._log.open("wb") as log:
            worker = subprocess.Popen(
                [*self._program, "work"],
                cwd=ROOT,
                env=self._env,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield partial(self._await_runs, worker)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)  # Celery and Dramatiq have child processes.
            worker.wait()

    def _await_runs(self, worker: subprocess.Popen[bytes], count: int) -> list[_Run]:
        """Wait for `count` runs, and return them in the order in which they happened."""
        deadline_s = time.monotonic() + WORK_S_MAX
        while (text := self._times.read_text()).count("\n") < count:
            if worker.poll() is not None or time.monotonic() > deadline_s:
                raise BenchError(f"the worker did not run all jobs: {self._log.read_text()[-500:]}")
            time.sleep(0.25)
        runs = [_Run(*map(float, line.split())) for line in text.splitlines()]
        return sorted(runs, key=lambda run: run.ran_s)


@contextmanager
def on_node(lab: Lab) -> Iterator[str]:
    """Run a node, and yield its address."""
    with lab.node() as node:
        yield node.address


@contextmanager
def on_redis(lab: Lab) -> Iterator[str]:
    """Run a Redis that syncs each write, and yield its address."""
    with plain_redis(lab) as port:
        yield f"127.0.0.1:{port}"


@contextmanager
def _postgres(lab: Lab) -> Iterator[str]:
    if problem := Postgres.missing():
        raise BenchError(problem)
    with lab.home() as home:
        peer = Postgres(*free_ports(1))
        peer.prepare(home)
        server = Server(peer, home)
        try:
            server.start(durable=True)
            yield f"127.0.0.1:{peer.port}"
        finally:
            server.kill()


_OURS: Final = _System("ChronosDB", (), on_node)
_OTHERS: Final = (
    _System("Oban", ("oban",), _postgres),
    _System("Procrastinate", ("procrastinate",), _postgres),
    _System("Dramatiq", ("dramatiq", "redis"), on_redis),
    _System("Celery", ("celery", "redis"), on_redis),
)
