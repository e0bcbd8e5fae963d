"""Compare two kinds of Celery send on ChronosDB and on a Redis that syncs before every reply."""

from __future__ import annotations

import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import Any, Final

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import WORK_S_MAX, Lab, interrupted_after
from bench.peers.redis import plain_redis

_DAY_S: Final = 86_400
#: The brokers take turns, so that a slow second affects both. Each turn has this many sends.
_TURN: Final = 100
_PROCESSES: Final = 3
#: This runs in a new interpreter, which has imported nothing of a broker's client.
_FIRST_SEND: Final = """
import sys, time, celery
@celery.Celery(broker=sys.argv[1]).task
def job(): pass
began_s = time.process_time()
job.apply_async(queue=sys.argv[2])
print(time.process_time() - began_s)
"""


def piece(events: int = 2000) -> Piece:
    """Build a case for each kind of send. A run measures both brokers, in turns."""
    cases = [
        Case("delayed, with an own id: p50 ms", partial(_compared, partial(_own_ids_s, events))),
        Case("a process's first: CPU ms", partial(_compared, _first_sends_s)),
    ]
    title = (
        f"sends: one thread sends {events:,} Celery tasks for tomorrow, under ids of its own; a new"
        " process sends a task to a new queue"
    )
    return Piece("sends", title, cases, runs=5)


def _compared(measure: Callable[[Lab, Sequence[str]], list[float]], lab: Lab) -> Figures:
    with lab.node() as node, plain_redis(lab) as port:
        own_s, redis_s = measure(lab, [f"chronos://{node.address}", f"redis://127.0.0.1:{port}"])
    return {"ChronosDB": own_s * 1e3, "Redis": redis_s * 1e3, "ChronosDB / Redis": own_s / redis_s}


def _own_ids_s(tasks: int, lab: Lab, urls: Sequence[str]) -> list[float]:
    return lab.run(_send_with_own_ids, urls, tasks)


async def _send_with_own_ids(urls: Sequence[str], count: int) -> list[float]:
    celery = import_module("celery")
    times_s: dict[Any, list[float]] = {}
    with interrupted_after(WORK_S_MAX), ExitStack() as stack:
        for url in urls:
            app = stack.enter_context(celery.Celery(broker=url, set_as_current=False))
            times_s[app.task(name="job", shared=False, ignore_result=True)(_job)] = []
        for first in range(0, count, _TURN):
            for task, own_s in times_s.items():
                for number in range(first, first + _TURN):
                    began_s = time.perf_counter()
                    task.apply_async(("x" * 200,), countdown=_DAY_S, task_id=f"order-{number}")
                    own_s.append(time.perf_counter() - began_s)
    return list(map(statistics.median, times_s.values()))


def _job(_text: str) -> None:
    pass


def _first_sends_s(_: Lab, urls: Sequence[str]) -> list[float]:
    turns = [[_first_send_s(url, f"q{number}") for url in urls] for number in range(_PROCESSES)]
    return list(map(statistics.median, zip(*turns, strict=True)))


def _first_send_s(url: str, queue: str) -> float:
    command = [sys.executable, "-c", _FIRST_SEND, url, queue]
    try:
        return float(subprocess.check_output(command, timeout=WORK_S_MAX))
    except subprocess.SubprocessError as error:
        raise BenchError(f"the client failed: {error}") from None
