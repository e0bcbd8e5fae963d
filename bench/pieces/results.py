"""Measure the time from sending a typed task to its result, and the results per second."""

import time
from functools import partial
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import GRACE_S, Lab
from bench.quantiles import spread
from chronosdb.tasks import Tasks

#: The worker's slots, and the callers that measure the rate.
_SLOTS: Final = 8
_WARM_UP_CALLS: Final = 100


def piece(events: int = 4000) -> Piece:
    """Build the case. One caller makes `events` calls, and then eight callers together do."""
    title = (
        f"results: from a task's send to its result, for one caller; the rate of {_SLOTS} callers;"
        f" {events:,} calls each, and a worker with {_SLOTS} slots"
    )
    case = Case("1 node", partial(_measure, events))
    return Piece("results", title, [case], runs=5, columns=["p50 ms", "p99 ms", "results/s"])


class _Application:
    """The tasks, as the worker and the callers define them."""

    def __init__(self) -> None:
        self.jobs = Tasks("bench")
        self.finished = anyio.Event()

        @self.jobs.task(concurrency=_SLOTS)
        async def add(a: int, b: int) -> int:
            return a + b

        @self.jobs.task
        async def finish() -> None:
            self.finished.set()

        self.add = add
        self.finish = finish

    async def call(self, count: int) -> list[float]:
        """Make calls one after the other, and return the milliseconds that each took."""
        waits_ms = []
        for n in range(count):
            began_s = time.perf_counter()
            job = await self.add.send(n, 1)
            result = await job.result(timeout=30)
            waits_ms.append(1000 * (time.perf_counter() - began_s))
            if result != n + 1:
                raise BenchError(f"the sum of {n} and 1 came back as {result}")
        return waits_ms


def _measure(events: int, lab: Lab) -> Figures:
    with lab.node() as node:
        worker = lab.start(_work, node.address)
        figures = lab.run(_call, node.address, events)
        worker.result(GRACE_S)
    return figures


async def _work(address: str) -> None:
    application = _Application()
    async with application.jobs.running(address):
        await application.finished.wait()


async def _call(address: str, events: int) -> Figures:
    application = _Application()
    async with application.jobs.running(address, worker=False):
        try:
            await application.call(_WARM_UP_CALLS)
            waits_ms = await application.call(events)
            each = events // _SLOTS
            began_s = time.perf_counter()
            async with anyio.create_task_group() as callers:
                for _ in range(_SLOTS):
                    callers.start_soon(application.call, each)
            rate = _SLOTS * each / (time.perf_counter() - began_s)
        finally:
            await application.finish.send()
    return spread(waits_ms) | {"results/s": rate}
