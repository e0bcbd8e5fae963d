"""Measure how nodes share the work: the busiest one's CPU time per event of the whole cluster.

One machine cannot give each node a core, so the rate stays the same while the cluster grows.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from bench import day
from bench.case import Case, Piece

#: Each topic's partitions divide evenly among 3, 6 and 9 nodes.
_TOPICS: Final = 4
_PARTITIONS: Final = 18


def piece(count: Sequence[int] = (3, 6, 9), rate: int = 200, seconds: float = 12.0) -> Piece:
    """Build a case for each number of nodes."""
    serving = partial(day.serving, _TOPICS, _PARTITIONS, ())
    cases = [Case(f"{n} nodes", partial(day.measure, serving, n, rate, seconds)) for n in count]
    title = (
        f"nodes: {rate:,} single events a second to {_TOPICS * _PARTITIONS} partitions with three"
        f" replicas, consumed meanwhile, for {seconds:g} s"
    )
    columns = ("busiest CPU µs/event", "server CPU %", "publish p99 ms", "late p99 ms")
    return Piece("nodes", title, cases, columns=columns, baseline=cases[0].name)
