"""Measure what keys cost a publisher, and a search by key among few and many pending events."""

from __future__ import annotations

import random
import statistics
import time
from functools import partial
from typing import Final

import anyio

from bench import page_cache
from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import Lab
from bench.load import HOUR_MS, now_ms
from bench.node_process import NodeProcess
from chronosdb.client import Event, connect

TOPIC: Final = "bench"
EVENTS_PER_KEY: Final = 10
SEARCHES: Final = 200
_BATCH: Final = 1000
_CALLERS: Final = 4
#: One client task publishes this many events, to stay within its time limit.
_PART: Final = 1_000_000


def piece(count: tuple[int, ...] = (100_000, 10_000_000)) -> Piece:
    """Build a case for each number of pending events."""
    return Piece(
        "keys",
        f"keys: publish batches of {_BATCH:,} in which each key has {EVENTS_PER_KEY} events, spread"
        f" over the log; restart with an empty page cache; count {SEARCHES} random keys, then again",
        [Case(f"{each:,} pending", partial(_measure, each)) for each in count],
    )


def _measure(count: int, lab: Lab) -> Figures:
    keys = max(1, count // EVENTS_PER_KEY)
    with lab.home() as home, NodeProcess(home) as node:
        began_s = time.monotonic()
        cpu_s = node.cpu_s()
        for first in range(0, count, _PART):
            lab.run(_fill, node.address, range(first, min(count, first + _PART)), keys)
        figures = {"events/s": count / (time.monotonic() - began_s)}
        time.sleep(1)  # The indexer waits for a pause in the writes.
        node.wait_until_idle()
        figures["publish µs"] = (node.cpu_s() - cpu_s) / count * 1e6
        figures["peak RSS MB"] = node.peak_rss_bytes() / 1e6
        node.stop()
        page_cache.evict(home)
        node.start()
        node.wait_until_idle()
        for name in ("cold", "warm"):
            cpu_s = node.cpu_s()
            figures[f"{name} ms"] = lab.run(_search, node.address, keys)
            figures[f"{name} CPU ms"] = (node.cpu_s() - cpu_s) / SEARCHES * 1e3
    return figures


async def _fill(address: str, numbers: range, keys: int) -> None:
    rng = random.Random(numbers.start)
    due_ms = now_ms() + HOUR_MS
    payload = rng.randbytes(256)
    starts = iter(range(0, len(numbers), _BATCH))

    async def publish() -> None:
        for at in starts:
            events = [
                Event(
                    payload=payload,
                    key=b"user-%d" % (n % keys),
                    schedule_ts=due_ms + rng.getrandbits(26),
                )
                for n in numbers[at : at + _BATCH]
            ]
            await db.publish_many(TOPIC, events)

    async with connect(address, timeout=60) as db:
        await db.create_topic(TOPIC)
        async with anyio.create_task_group() as tasks:
            for _ in range(_CALLERS):
                tasks.start_soon(publish)


async def _search(address: str, keys: int) -> float:
    """Count the same random keys on every call, and return the median time in ms."""
    rng = random.Random(0)
    times_ms = []
    async with connect(address, timeout=60) as db:
        for _ in range(SEARCHES):
            began_s = time.perf_counter()
            found = await db.count_pending(TOPIC, key=b"user-%d" % rng.randrange(keys))
            times_ms.append((time.perf_counter() - began_s) * 1e3)
            if found < EVENTS_PER_KEY:
                raise BenchError(f"a search by key found {found} of {EVENTS_PER_KEY} events")
    return statistics.median(times_ms)
