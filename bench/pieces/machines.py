"""Measure how the workers of three machines share the work, and what they cost when idle.

One computer cannot give each worker a core, so this measures the busiest process at several rates.
The idle cost is measured after the lowest rate.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import product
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


def piece(
    count: Sequence[int] = (1, 3), rate: Sequence[int] = (200, 400, 800), seconds: float = 12.0
) -> Piece:
    """Build a case for each number of workers per machine, and each rate."""
    cases = [
        Case(
            f"{_MACHINES} machines of {workers}, {each:,}/s",
            partial(_measure, workers, each, seconds, rests=each == min(rate)),
        )
        for workers, each in product(count, rate)
    ]
    title = (
        f"machines: single events to {_TOPICS * _PARTITIONS} partitions with three replicas,"
        f" consumed meanwhile, for {seconds:g} s; then as long idle, after a rest"
    )
    columns = (
        "busiest CPU µs/event",
        "busiest CPU %",
        "server CPU %",
        "publish p99 ms",
        "late p99 ms",
        "idle CPU % per process",
        "idle CPU % of the busiest",
    )
    return Piece("machines", title, cases, columns=columns, baseline=cases[0].name)


def _measure(workers: int, rate: int, seconds: float, lab: Lab, *, rests: bool) -> Figures:
    idle: dict[str, float] = {}

    @contextmanager
    def serving(lab: Lab, machines: int) -> Iterator[tuple[day.Queue, Callable[[], list[float]]]]:
        with day.serving(_TOPICS, _PARTITIONS, (), lab, machines, workers=workers) as started:
            yield started
            if rests:
                idle.update(_idle(started[1], seconds, machines * workers))

    figures = day.measure(serving, _MACHINES, rate, seconds, lab)
    busiest_s = figures["busiest CPU µs/event"] / 1e6
    return {**figures, "busiest CPU %": busiest_s * rate * 100, **idle}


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
