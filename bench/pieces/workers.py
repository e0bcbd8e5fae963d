"""Measure how throughput scales with worker processes, using pre-encoded requests."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.load import BEYOND_CACHE, Load, pending
from bench.node_process import NodeProcess, cpu_s, worker_options
from bench.prepared import publish_prepared

PARTITIONS: Final = 8
ONE: Final = "1 process"


def piece(
    events: int = BEYOND_CACHE, callers: int = 32, batch: int = 1000, count: tuple[int, ...] = (2,)
) -> Piece:
    """Build a single-process case and a case for each worker count."""
    load = partial(_load, events, callers, batch)
    cases = [Case(ONE, partial(_measure, load, 1))]
    cases += [Case(f"{each} workers", partial(_measure, load, each)) for each in count]
    title = (
        f"workers: {PARTITIONS} partitions, frames of {batch:,} that were encoded before, {callers} in"
        " flight, fsync before ack"
    )
    columns = ("events/s", "busiest µs/event", "workers CPU µs/event", "client CPU µs/event")
    return Piece("workers", title, cases, columns=columns, baseline=ONE)


def _load(events: int, callers: int, batch: int) -> Load:
    load = pending("bench", events)
    return replace(load, batch=batch, callers=callers, partitions=PARTITIONS)


def _measure(load: partial[Load], workers: int, lab: Lab) -> Figures:
    work = load()
    with lab.home() as home, NodeProcess(home, worker_options(workers)) as node:
        pids = node.worker_pids() or [node.pid]
        before_s = [cpu_s(pid) for pid in pids]
        spent = lab.run(publish_prepared, node.address, work)
        busy_s = [cpu_s(pid) - before for pid, before in zip(pids, before_s, strict=True)]
    return {
        "events/s": work.count / spent.wall_s,
        "busiest µs/event": max(busy_s) / work.count * 1e6,
        "workers CPU µs/event": sum(busy_s) / work.count * 1e6,
        "client CPU µs/event": spent.cpu_s / work.count * 1e6,
        "workers": workers,
    }
