"""Measure whether one HTTP port limits a machine: the CPU time of its supervisor per request."""

from __future__ import annotations

import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection
from operator import sub
from typing import Final

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import Lab
from bench.node_process import NodeProcess, worker_options

_TOPIC: Final = "/api/v1/topics/bench"
_EVENT: Final = {"payload": "x" * 256, "after": "1h"}
_PARTITIONS: Final = 12
#: A process imports the API at its first request.
_WARM_REQUESTS: Final = 10


def piece(events: int = 4000, callers: int = 12, count: Sequence[int] = (1, 3)) -> Piece:
    """Build a case for each number of workers, and one that connects anew for each request."""
    measure = partial(_measure, events // callers, callers)
    cases = [Case(f"{n} workers, kept connections", partial(measure, n, True)) for n in count]
    cases.append(Case(f"{count[-1]} workers, new connections", partial(measure, count[-1], False)))
    title = f"http: {events:,} single publishes to one HTTP port, from {callers} callers"
    return Piece("http", title, cases, baseline=cases[0].name)


def _measure(requests: int, callers: int, workers: int, keeps: bool, lab: Lab) -> Figures:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = ["--http", address, "--workers-http", "direct", *worker_options(workers)]
    with (
        lab.home() as home,
        NodeProcess(home, options) as node,
        ThreadPoolExecutor(callers) as pool,
    ):
        with closing(HTTPConnection(address, timeout=30)) as connection:
            _call(connection, "PUT", _TOPIC, {"partitions": _PARTITIONS})
        publish = partial(_publish, address, keeps)
        list(pool.map(publish, [_WARM_REQUESTS] * callers))
        before_s = node.cpu_s_by_process()
        list(pool.map(publish, [requests] * callers))
        used_s = list(map(sub, node.cpu_s_by_process(), before_s))
    used_us = [one / (requests * callers) * 1e6 for one in used_s]
    return {
        "busiest CPU µs/request": max(used_us),
        "supervisor CPU µs/request": used_us[0] if workers > 1 else 0.0,
        "server CPU µs/request": sum(used_us),
    }


def _publish(address: str, keeps: bool, requests: int) -> None:
    with closing(HTTPConnection(address, timeout=30)) as connection:
        for _ in range(requests):
            _call(connection, "POST", f"{_TOPIC}/events", _EVENT)
            if not keeps:
                connection.close()  # The next request opens it again.


def _call(connection: HTTPConnection, method: str, path: str, body: object) -> None:
    connection.request(
        method, path, json.dumps(body).encode(), {"content-type": "application/json"}
    )
    response = connection.getresponse()
    text = response.read()
    if response.status >= HTTPStatus.BAD_REQUEST:
        raise BenchError(f"{method} {path} failed with status {response.status}: {text!r}")
