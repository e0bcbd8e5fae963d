"""Compare the cost of an operation with and without an option, or on many partitions and on one."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

import anyio

from bench.case import Case, Figures, Piece
from bench.distance import distant
from bench.lab import Lab
from bench.load import pending
from bench.node_process import cpu_s
from bench.publishing import publish
from chronosdb.client import Delivery, Event, Worker, connect

_ROUND_TRIP_S: Final = 0.01
#: With these, CPU time limits a worker, and not the distance.
_CREDITS: Final = 1024
_BATCH: Final = 1000
#: Where the fired events are that a batch replaces: every how many of a backlog.
_SPARSE: Final = 10


def piece(events: int = 10_000) -> Piece:
    """Build a case for each comparison. A run measures both of its sides, one after the other."""
    usual = partial(_handled, events // 10, None, 0.0, events)
    quick = partial(_handled, events, _CREDITS, 0.0)
    slow = partial(_handled, events // 20, _CREDITS, 0.001, events)
    replaced = partial(_replaced, events)
    sides: dict[str, tuple[Callable[..., float], dict[str, Any]]] = {
        "key_rate, default credits: events/s": (usual, {"key_rate": 5}),
        "key_rate, a key for each event: events/s": (partial(quick, events), {"key_rate": 5}),
        "key_rate, 10 keys: events/s": (partial(quick, 10), {"key_rate": 100_000}),
        "key_rate, jobs of 1 ms: events/s": (slow, {"key_rate": 5}),
        "key_concurrency: events/s": (partial(quick, events), {"key_concurrency": 5}),
        "until, a whole backlog: node CPU µs/event": (partial(replaced, 1), {"until": "started"}),
        "until, a tenth of one: node CPU µs/event": (
            partial(_replaced, max(_BATCH, events // 5), _SPARSE),
            {"until": "started"},
        ),
        "96 partitions: events/s": (partial(_published, 20 * events), {"partitions": 96}),
    }
    title = (
        f"cliffs: a worker with one handler drains {events:,} events of a fair group, 10 ms away,"
        " under limits that no key reaches; batches of 1,000 replace as many fired events; batches"
        " of 1,000 are published"
    )
    cases = [Case(name, partial(_compared, *side)) for name, side in sides.items()]
    return Piece("cliffs", title, cases, runs=5)


def _compared(measure: Callable[..., float], options: dict[str, Any], lab: Lab) -> Figures:
    plain = measure(lab)
    changed = measure(lab, **options)
    return {"without": plain, "with": changed, "with / without": changed / plain}


def _handled(
    events: int, credits_: int | None, job_s: float, keys: int, lab: Lab, **limits: float
) -> float:
    with lab.node() as node, distant(node.address, _ROUND_TRIP_S) as address:
        return lab.run(_handle, address, events, credits_, job_s, keys, limits=limits)


async def _handle(
    address: str,
    events: int,
    credits_: int | None,
    job_s: float,
    keys: int,
    *,
    limits: dict[str, Any],
) -> float:
    worker = Worker()
    starts_s = []

    @worker.handler("t", group="g", mode="fair", concurrency=1, credits=credits_)
    async def work(_: Delivery) -> None:
        starts_s.append(time.monotonic())
        if job_s:
            await anyio.sleep(job_s)

    async with connect(address, timeout=60) as db:
        await db.create_topic("t")
        await db.create_group("t", "g", mode="fair")
        if limits:
            await db.update_group("t", "g", **limits)
        await db.publish_many("t", [Event(payload=b"", key=str(n % keys)) for n in range(events)])
        await worker.run(db, max_events=events, signals=False)
    return (events - 1) / (starts_s[-1] - starts_s[0])


def _replaced(events: int, step: int, lab: Lab, **options: str) -> float:
    with lab.node() as node:
        return lab.run(_replace, node.address, node.pid, events, step, options)


async def _replace(
    address: str, pid: int, events: int, step: int, options: dict[str, Any]
) -> float:
    def batch(first: int, every: int) -> list[Event]:
        numbers = range(first, first + _BATCH * every, every)
        return [Event(payload=bytes(256), message_id=f"e{n}") for n in numbers]

    async with connect(address, timeout=60) as db:
        await db.create_topic("t")
        await db.create_group("t", "g", mode="shared")
        for first in range(0, events * step, _BATCH):
            await db.publish_many("t", batch(first, 1))
        await anyio.sleep(1)  # They fire, and are indexed.
        before_s = cpu_s(pid)
        for first in range(0, events * step, _BATCH * step):
            await db.publish_many("t", batch(first, step), replace=True, **options)
        await anyio.sleep(1)
        return (cpu_s(pid) - before_s) / events * 1e6


def _published(events: int, lab: Lab, partitions: int = 1) -> float:
    with lab.node() as node:
        load = replace(pending("t", events), partitions=partitions)
        return events / lab.run(publish, node.address, load).wall_s
