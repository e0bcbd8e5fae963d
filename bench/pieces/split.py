"""Measure a split from 1 to 8 partitions on three machines, against a topic created with 8.

The topic has a backlog and as many pending events. Short jobs are published steadily, and a long one
is always running. The backlog is read twice: at once, and when the split's copies are gone.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.filling import slices
from bench.lab import WORK_S_MAX, Lab
from bench.load import Load, pending
from bench.node_process import NodeProcess, addresses
from bench.publishing import publish
from bench.receiving import drain
from chronosdb.client import Client, Delivery, Worker, connect

TOPIC: Final = "orders"
PARTITIONS: Final = 8
_GROUP: Final = "jobs"
_LONG_S: Final = 300
_INTERVAL_S: Final = 0.05
#: The nodes have finished their background work once they use less than `_IDLE` of a CPU each, for
#: longer than a replica waits before it removes its copies.
_IDLE: Final = 0.05
_QUIET_S: Final = 12
_SETTLE_S_MAX: Final = 3600


def piece(events: int = 1_000_000) -> Piece:
    """Build the cases, with a backlog of `events` and as many pending."""
    created = f"created with {PARTITIONS}"
    cases = [
        Case(created, partial(_measure, events, PARTITIONS)),
        Case(f"split from 1 to {PARTITIONS}", partial(_measure, events, 1)),
    ]
    return Piece("split", "split: what a topic costs afterwards", cases, runs=1, baseline=created)


def _measure(events: int, partitions: int, lab: Lab) -> Figures:
    with lab.cluster(3) as nodes:
        address = addresses(nodes)
        for load in (Load(TOPIC, events, None), pending(TOPIC, events, first=events)):
            for part in slices(replace(load, partitions=partitions, replicas=3)):
                lab.run(publish, address, part)
        _settle(nodes)
        waits = lab.run(_split_beside_jobs, address)
        split_s = time.monotonic()
        at_once_us = _drain_us(lab, nodes, events)
        _settle(nodes)
        settled_s = time.monotonic() - split_s - _QUIET_S
        return {
            "backlog CPU µs/event": _drain_us(lab, nodes, events),
            "at once CPU µs/event": at_once_us,
            "disk MB per node": _disk_bytes(lab.directory) / len(nodes) / 1e6,
            "idle after s": settled_s,
            **waits,
        }


def _drain_us(lab: Lab, nodes: Sequence[NodeProcess], events: int) -> float:
    """Return the CPU time that all nodes spend on each event, while a new group reads the backlog."""
    before_s = _cpu_s(nodes)
    lab.run(drain, addresses(nodes), TOPIC, events)
    return (_cpu_s(nodes) - before_s) / events * 1e6


def _settle(nodes: Sequence[NodeProcess]) -> None:
    """Wait until the nodes are idle. Raises BenchError."""
    for _ in range(_SETTLE_S_MAX // _QUIET_S):
        before_s = _cpu_s(nodes)
        time.sleep(_QUIET_S)
        if _cpu_s(nodes) - before_s < _IDLE * _QUIET_S * len(nodes):
            return
    raise BenchError(f"the nodes were still busy after {_SETTLE_S_MAX} s")


def _cpu_s(nodes: Sequence[NodeProcess]) -> float:
    return sum(node.cpu_s() for node in nodes)


def _disk_bytes(directory: Path) -> int:
    """Return the space that all files below `directory` take, including views and preallocations."""
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


async def _split_beside_jobs(address: str) -> Figures:
    """Split the topic, unless it has its partitions, and return how long the jobs have waited."""
    publish_waits_s: list[float] = []
    job_waits_s: list[float] = []
    is_over = anyio.Event()

    async def handle(job: Delivery) -> None:
        if job.payload != b"long":
            job_waits_s.append(time.monotonic() - float(job.payload))
            return
        with anyio.move_on_after(_LONG_S):
            await is_over.wait()

    worker = Worker()
    worker.handler(TOPIC, group=_GROUP, mode="shared", concurrency=8)(handle)
    async with connect(address, timeout=WORK_S_MAX) as db:
        await db.create_group(TOPIC, _GROUP, mode="shared", start="latest")
        async with worker.running(db):
            await db.publish(TOPIC, b"long")
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(_publish_steadily, db, publish_waits_s, is_over)
                await anyio.sleep(2)
                began_s = time.monotonic()
                await db.split_topic(TOPIC, PARTITIONS)
                took_s = time.monotonic() - began_s
                await anyio.sleep(5)
                is_over.set()
            while len(job_waits_s) < len(publish_waits_s):  # noqa: ASYNC110 - the last few jobs
                await anyio.sleep(_INTERVAL_S)
    return {
        "split s": took_s,
        "publish max s": max(publish_waits_s),
        "short job max s": max(job_waits_s),
    }


async def _publish_steadily(db: Client, waits_s: list[float], is_over: anyio.Event) -> None:
    """Publish short jobs, whose payload is the time of the call, and note how long each call takes."""
    while not is_over.is_set():
        began_s = time.monotonic()
        await db.publish(TOPIC, repr(began_s))
        waits_s.append(time.monotonic() - began_s)
        await anyio.sleep(_INTERVAL_S)
