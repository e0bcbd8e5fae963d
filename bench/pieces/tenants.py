"""Measure what keys that wait for their limits cost another key, and an idle node."""

from __future__ import annotations

import time
from functools import partial
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.node_process import NodeProcess
from bench.quantiles import spread
from chronosdb.client import Client, Event, connect

TOPIC: Final = "bench"
GROUP: Final = "g"
_BATCH: Final = 1000
#: Each of the two tenants gets this many events per second, so their tails are read again.
_RATE: Final = 500
_OTHER_RATE: Final = 100
_OTHER: Final = b"other"


def piece(events: int = 1_000_000, count: tuple[int, ...] = (100_000,), seconds: int = 20) -> Piece:
    """Build a case with two tenants' backlog of `events`, and one for each `count` of idle keys."""
    return Piece(
        "tenants",
        f"tenants: one partition with `key_rate`; the lateness of another key's {_OTHER_RATE} events/s"
        f" beside two keys that get {_RATE}/s each, and the CPU of a node whose keys all wait",
        [
            Case(f"{events:,} events of 2 keys", partial(_backlog, events, seconds)),
            *(Case(f"{each:,} waiting keys", partial(_idle, each, seconds)) for each in count),
        ],
    )


def _backlog(events: int, seconds: int, lab: Lab) -> Figures:
    with lab.node() as node:
        lab.run(_fill, node.address, events, 2, _RATE)
        figures = lab.run(_serve_other, node.address, seconds)
        return {**figures, "peak RSS MB": node.peak_rss_bytes() / 1e6}


def _idle(keys: int, seconds: int, lab: Lab) -> Figures:
    with lab.node() as node:
        lab.run(_fill, node.address, 2 * keys, keys, 1 / 3600)
        figures = lab.run_here(_hold_all, node, keys, seconds)
        return {**figures, "peak RSS MB": node.peak_rss_bytes() / 1e6}


async def _fill(address: str, events: int, keys: int, rate: float) -> None:
    payload = bytes(256)
    async with connect(address, timeout=60) as db:
        await db.create_topic(TOPIC, 1)
        await db.create_group(TOPIC, GROUP, mode="fair")
        await db.update_group(TOPIC, GROUP, key_rate=rate)
        for first in range(0, events, _BATCH):
            numbers = range(first, min(events, first + _BATCH))
            batch = [Event(payload=payload, key=b"tenant-%d" % (n % keys)) for n in numbers]
            await db.publish_many(TOPIC, batch)


async def _publish_other(db: Client, count: int) -> None:
    began_s = anyio.current_time()
    for n in range(count):
        await anyio.sleep_until(began_s + n / _OTHER_RATE)
        await db.publish(TOPIC, b"", key=_OTHER, after=0.1)


async def _serve_other(address: str, seconds: int) -> Figures:
    """Time the first read through the backlog, and then the events of the other key."""
    count = seconds * _OTHER_RATE
    late_ms: list[float] = []
    limited = 0
    async with connect(address, timeout=60) as db, anyio.create_task_group() as tasks:
        await db.publish(TOPIC, b"", key=_OTHER)
        began_s = time.monotonic()
        async with db.consume(TOPIC, group=GROUP, mode="fair") as deliveries:
            async for event in deliveries:
                event.ack_nowait()
                if event.key != _OTHER:
                    limited += 1
                    continue
                late_ms.append(time.time() * 1000 - event.schedule_ts)
                if len(late_ms) == 1:
                    tasks.start_soon(_publish_other, db, count)
                if len(late_ms) > count:
                    break
    return {
        **spread(late_ms[1:]),
        "first read s": late_ms[0] / 1000,
        "events/s per limited key": limited / 2 / (time.monotonic() - began_s),
    }


async def _hold_all(node: NodeProcess, keys: int, seconds: int) -> Figures:
    """Take one event of each key. Compare the idle node with the same one before the consumer."""
    async with connect(node.address, timeout=60) as db:
        before = await _idle_percent(node, seconds)
        async with db.consume(TOPIC, group=GROUP, mode="fair") as deliveries:
            for _ in range(keys):
                (await anext(deliveries)).ack_nowait()
            held = await _idle_percent(node, seconds)
            [row] = (await db.group(TOPIC, GROUP)).partitions
    return {"idle CPU %": held, "before CPU %": before, "limited keys": row.limited_keys}


async def _idle_percent(node: NodeProcess, seconds: int) -> float:
    await anyio.sleep(seconds / 4)  # For the indexer and the checkpoint.
    cpu_s = node.cpu_s()
    await anyio.sleep(seconds / 2)
    return 100 * (node.cpu_s() - cpu_s) / (seconds / 2)
