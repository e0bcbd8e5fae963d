"""Measure how the workers of three machines share the work, and what they cost when idle.

One computer cannot give each worker a core, so the rate stays the same while their number grows.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from operator import sub
from typing import Final

from bench import day
from bench.case import Case, Figures, Piece
from bench.lab import Lab

_MACHINES: Final = 3
#: Each topic's partitions divide evenly among 3, 6 and 9 workers.
_TOPICS: Final = 4
_PARTITIONS: Final = 18
#: The rest before the idle time is counted, as a multiple of the run's length. By default it is
#: longer than `checkpoint_interval`, so that no checkpoint is outstanding.
_REST_FACTOR: Final = 3


def piece(count: Sequence[int] = (1, 3), rate: int = 200, seconds: float = 12.0) -> Piece:
    """Build a case for each number of workers per machine."""
    cases = [
        Case(f"{_MACHINES} machines of {n}", partial(_measure, n, rate, seconds)) for n in count
    ]
    title = (
        f"machines: {rate:,} single events a second to {_TOPICS * _PARTITIONS} partitions with three"
        f" replicas, consumed meanwhile, for {seconds:g} s; then as long idle, after a rest"
    )
    columns = (
        "busiest CPU µs/event",
        "server CPU %",
        "publish p99 ms",
        "late p99 ms",
        "idle CPU % per process",
        "idle CPU % of the busiest",
    )
    return Piece("machines", title, cases, columns=columns, baseline=cases[0].name)


def _measure(workers: int, rate: int, seconds: float, lab: Lab) -> Figures:
    idle: dict[str, float] = {}

    @contextmanager
    def serving(lab: Lab, machines: int) -> Iterator[tuple[day.Queue, Callable[[], list[float]]]]:
        with day.serving(_TOPICS, _PARTITIONS, (), lab, machines, workers=workers) as started:
            yield started
            idle.update(_idle(started[1], seconds, machines * workers))

    return {**day.measure(serving, _MACHINES, rate, seconds, lab), **idle}


def _idle(cpu_s: Callable[[], list[float]], seconds: float, workers: int) -> Figures:
    time.sleep(_REST_FACTOR * seconds)
    before_s = cpu_s()
    time.sleep(seconds)
    percent = [used_s / seconds * 100 for used_s in map(sub, cpu_s(), before_s)]
    # The supervisors' time is counted, but they do not lower the average.
    return {
        "idle CPU % per process": sum(percent) / workers,
        "idle CPU % of the busiest": max(percent),
    }
