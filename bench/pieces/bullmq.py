"""Compare the TypeScript worker with BullMQ on a Redis that syncs before every reply."""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Final, TypeAlias

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import WORK_S_MAX, Lab
from bench.node_process import NodeProcess
from bench.peers.redis import plain_redis
from bench.peers.server import ROOT
from bench.quantiles import spread

#: Starts a server, and yields its port.
Serve: TypeAlias = Callable[[Lab], AbstractContextManager[int]]

_PROGRAM: Final = ROOT / "bench/node_js/measure.js"
_NEEDED: Final = ("bench/node_js/node_modules", "client/typescript/dist")
_CONCURRENCY: Final = 16


def piece(events: int = 30_000, rate: int = 200, seconds: int = 12) -> Piece:
    """Build a case for each system and workload."""
    works = {
        f"backlog, concurrency {_CONCURRENCY}": {"events": events},
        "backlog, concurrency 256": {"events": events, "concurrency": 256},
        f"{rate}/s": {"rate": rate, "seconds": seconds},
    }
    systems = {"BullMQ": plain_redis, "ChronosDB": _node}
    cases = [
        Case(f"{name}: {work}", partial(_measure, serve, {"system": name.lower(), **sizes}))
        for work, sizes in works.items()
        for name, serve in systems.items()
    ]
    title = (
        f"bullmq: one Node process with an empty handler drains {events:,} jobs; or it adds"
        f" {rate}/s for {seconds} s, due in 1 to 2 s, and measures their lateness"
    )
    columns = ("jobs/s", "p50 ms", "p99 ms", "early", "twice", "missing")
    return Piece("bullmq", title, cases, runs=5, columns=columns, strict=False)


@contextmanager
def _node(lab: Lab) -> Iterator[int]:
    [port] = free_ports(1)
    with lab.home() as home, NodeProcess(home, ["--http", f"127.0.0.1:{port}"]):
        yield port


def _measure(serve: Serve, settings: dict[str, object], lab: Lab) -> Figures:
    if not all((ROOT / path).exists() for path in _NEEDED):
        raise BenchError("the Node packages are not installed: make bench-bullmq")
    with serve(lab) as port:
        command = [
            "node",
            _PROGRAM,
            json.dumps({"port": port, "concurrency": _CONCURRENCY} | settings),
        ]
        try:
            output = subprocess.check_output(command, timeout=WORK_S_MAX)
        except subprocess.SubprocessError as error:
            raise BenchError(f"the client failed: {error}") from None
    figures = json.loads(output)
    lateness = figures.pop("lateness", None)
    return {**figures, **(spread(lateness) if lateness else {})}
