"""Measure how long a restarted follower takes to copy the single events that it has missed."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.node_process import NodeProcess, addresses
from bench.slow_sync import slow_sync
from chronosdb.client import Client, connect

TOPIC: Final = "orders"
_DISKS: Final = {"local disk": 0, "fsync of 2 ms": 2}


def piece(events: int = 5000) -> Piece:
    """Build a case for each disk."""
    cases = [Case(name, partial(_measure, events, sync_ms)) for name, sync_ms in _DISKS.items()]
    title = (
        f"catch-up: a follower misses {events:,} events of one partition, each committed alone;"
        " from its restart until it is in sync"
    )
    return Piece("catch-up", title, cases)


def _measure(events: int, sync_ms: int, lab: Lab) -> Figures:
    with slow_sync(sync_ms), lab.cluster(3) as nodes:
        return lab.run_here(_catch_up, nodes, events)


async def _catch_up(nodes: Sequence[NodeProcess], events: int) -> Figures:
    async with connect(addresses(nodes), timeout=60) as db:
        await db.create_topic(TOPIC, 1, replication=3)
        await db.publish(TOPIC, b"")
        [partition] = await db.cluster.topic(TOPIC)
        follower = nodes[(int(partition.leader[1:]) + 1) % len(nodes)]
        follower.stop()
        for _ in range(events):
            await db.publish(TOPIC, b"x" * 256, after=3600)
        await _until_in_sync(db, 2)
        follower.start()
        ready_s = time.monotonic()
        await _until_in_sync(db, 3)
        copying_s = time.monotonic() - ready_s
    return {"in sync s": follower.ready_s + copying_s, "of which starting s": follower.ready_s}


async def _until_in_sync(db: Client, replicas: int) -> None:
    while True:
        [partition] = await db.cluster.topic(TOPIC)
        if sum(copy.in_sync for copy in partition.copies) == replicas:
            return
        await anyio.sleep(0.05)
