"""Find the highest rate of single events, published and consumed, that keeps p99 under 25 ms.

The bound holds for both publishes and lateness. A rising rate gives an estimate. New servers must
then keep the bound for `--seconds`, which include checkpoints and trims; the rate falls until they do.
`--count` is the number of partitions. All cases together take an hour: choose some with `--case`.
"""

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from math import gcd
from typing import Final

import anyio

from bench import day
from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import GRACE_S, WORK_S_MAX, Lab
from bench.load import now_ms
from bench.peers import postgres_queue
from bench.peers.postgres import Postgres
from bench.publishing import Singles, paced
from bench.quantiles import spread
from bench.receiving import VIOLATIONS
from bench.slow_sync import slow_sync

_BOUND_MS: Final = 25
#: The estimate begins at this rate, which rises by a factor with each step.
_FIRST_RATE: Final = 300
_RISE: Final = 1.25
_STEP_S: Final = 2
#: A rate that misses the bound falls by this factor, down to the lowest.
_FALL: Final = 0.875
_LOWEST_RATE: Final = 50
#: A publisher that falls behind its schedule has not shown the rate.
_SHARE_MIN: Final = 0.98
_DISKS: Final = {"local disk": 0, "fsync of 2 ms": 2}
_TOPICS: Final = 8


def piece(count: Sequence[int] = (1, 48, 1000), seconds: float = 70.0) -> Piece:
    """Build the cases: each number of partitions and PostgreSQL, by cluster size and disk."""
    systems: dict[str, day.Serving] = {}
    for partitions in count:
        topics = gcd(partitions, _TOPICS)
        name = f"{partitions:,} partition{'s' * (partitions > 1)}"
        systems[name] = partial(day.serving, topics, partitions // topics, ())
    if Postgres.missing() is None:
        systems[Postgres.name] = postgres_queue.serving
    cases = [
        Case(f"{size}, {disk}, {name}", partial(_measure, serving, nodes, _DISKS[disk], seconds))
        for (size, nodes), disk in product((("1 node", 1), ("3 nodes", 3)), _DISKS)
        for name, serving in systems.items()
    ]
    title = (
        "capacity: the highest rate of single events, published and consumed, with publish and"
        f" lateness p99 under {_BOUND_MS} ms for {seconds:g} s"
    )
    columns = ("events/s", "publish p50 ms", "publish p99 ms", "late p99 ms", "server CPU %")
    return Piece("capacity", title, cases, runs=1, columns=columns)


def _measure(serving: day.Serving, nodes: int, sync_ms: int, seconds: float, lab: Lab) -> Figures:
    with slow_sync(sync_ms):
        with serving(lab, nodes) as (queue, _):
            consumer = lab.start(day.receive, queue, sys.maxsize, now_ms() + int(WORK_S_MAX * 1000))
            estimate = lab.run(estimate_rate, queue)
            consumer.result(WORK_S_MAX + GRACE_S)
        run = partial(day.measure, serving, nodes, seconds=seconds, lab=lab, bound_ms=_BOUND_MS)
        return confirm(run, estimate)


def confirm(run: Callable[[int], Figures], rate: int) -> Figures:
    """Return the first run that keeps the bound, or breaks a guarantee, from `rate` downwards."""
    while rate >= _LOWEST_RATE:
        with suppress(day.TooSlow):
            figures = run(rate)
            is_sustained = not figures["failed"] and figures["published/s"] >= _SHARE_MIN * rate
            p99_ms = max(figures["publish p99 ms"], figures["late p99 ms"])
            if (is_sustained and p99_ms < _BOUND_MS) or any(map(figures.get, VIOLATIONS)):
                return {"events/s": rate, **figures}
        rate = int(rate * _FALL)
    raise BenchError(f"even {_LOWEST_RATE} events a second miss the bound: is the machine busy?")


async def estimate_rate(queue: day.Queue) -> int:
    """Raise the rate until two steps in a row miss the bound; return the last that kept it."""
    items = day.new_items()
    rate = kept = _FIRST_RATE
    misses = 0
    async with queue.publisher() as store:
        await anyio.sleep(day.START_MS / 1000)
        while misses < 2:
            singles = Singles()
            start_ns = time.time_ns()
            turns_ns = range(start_ns, start_ns + _STEP_S * 10**9, 10**9 // rate)
            await paced(lambda: store(next(items)), iter(turns_ns), rate // 10, singles)
            misses = misses + 1 if spread(singles.ack_ms())["p99 ms"] >= _BOUND_MS else 0
            kept = kept if misses else rate
            rate = int(rate * _RISE)
        await store(day.last_item())
    return kept
