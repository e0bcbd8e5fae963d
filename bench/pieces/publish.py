"""Measure one client's publish throughput by batch size and concurrency."""

from dataclasses import replace
from functools import partial

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.load import pending
from bench.publishing import publish


def piece(
    events: int = 10_000_000,
    seconds: float = 20.0,
    callers: tuple[int, ...] = (8, 64),
    batch: tuple[int, ...] = (1000, 100, 10, 1),
) -> Piece:
    """Build a case for each batch size with each number of callers."""
    cases = [
        Case(
            f"batches of {size:,}, {many} in flight", partial(_measure, events, seconds, size, many)
        )
        for size in batch
        for many in callers
    ]
    title = f"publish: one client for up to {seconds:g} s, random ids, due in 1 to 2 h"
    columns = ("events/s", "events", "client CPU µs/event", "node CPU µs/event")
    return Piece("publish", title, cases, columns=columns)


def _measure(events: int, seconds: float, batch: int, callers: int, lab: Lab) -> Figures:
    load = replace(pending("bench", events), batch=batch, callers=callers)
    with lab.node() as node:
        idle_s = node.cpu_s()
        spent = lab.run(publish, node.address, load, seconds)
        busy_s = node.cpu_s() - idle_s
    return {
        "events/s": spent.events / spent.wall_s,
        "events": spent.events,
        "client CPU µs/event": spent.cpu_s / spent.events * 1e6,
        "node CPU µs/event": busy_s / spent.events * 1e6,
        "events per batch": load.batch,
        "callers": load.callers,
    }
