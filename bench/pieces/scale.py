"""Measure cold start, idle cost and leadership transfer with many partitions on three nodes."""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.keys import key_of
from bench.lab import WORK_S_MAX, Lab
from bench.node_process import NodeProcess, addresses
from chronosdb.client import Event, connect

_PER_TOPIC: Final = 1000
_TRANSFERS: Final = 10


def piece(count: tuple[int, ...] = (1000,), seconds: float = 30.0) -> Piece:
    """Build a case for each partition count."""
    title = (
        "scale: three nodes and replicas; creation and a start after kill -9, each until every"
        f" partition acks; then {seconds:g} s idle, and leadership transfers until the next ack"
    )
    cases = [Case(f"{each:,} partitions", partial(_measure, each, seconds)) for each in count]
    return Piece("scale", title, cases, runs=1)


def _measure(count: int, idle_s: float, lab: Lab) -> Figures:
    topics = {f"wide-{n}": min(_PER_TOPIC, count - n) for n in range(0, count, _PER_TOPIC)}
    with lab.cluster(3, "--segment-bytes", "1MB") as nodes:
        began_s = time.monotonic()
        lab.run_here(_publish_to_all, nodes, topics)
        figures = {"create s": time.monotonic() - began_s}
        for node in nodes:
            node.kill()
        began_s = time.monotonic()
        with ThreadPoolExecutor(len(nodes)) as starters:
            list(starters.map(NodeProcess.start, nodes))
        figures["ready s"] = time.monotonic() - began_s
        lab.run_here(_publish_to_all, nodes, topics)
        figures["cold start s"] = time.monotonic() - began_s
        figures["cold start CPU s"] = sum(node.cpu_s() for node in nodes)
        time.sleep(min(idle_s, 5))
        before_s = [node.cpu_s() for node in nodes]
        time.sleep(idle_s)
        busiest_s = max(node.cpu_s() - was_s for node, was_s in zip(nodes, before_s, strict=True))
        figures["idle CPU %"] = busiest_s / idle_s * 100
        figures["RSS MB"] = max(node.rss_bytes() for node in nodes) / 1e6
        moves_s = lab.run_here(_transfer, nodes, "wide-0", topics["wide-0"])
    return figures | {"transfer s": statistics.median(moves_s), "transfer max s": max(moves_s)}


async def _publish_to_all(nodes: Sequence[NodeProcess], topics: dict[str, int]) -> None:
    """Create any missing topic, and publish enough events to reach every partition."""
    async with connect(addresses(nodes), timeout=WORK_S_MAX) as db:
        for name, count in topics.items():
            await db.create_topic(name, count, replication=3)
            await db.publish_many(name, [Event(payload=b"x", schedule_ts=2**42)] * (20 * count))


async def _transfer(nodes: Sequence[NodeProcess], topic: str, count: int) -> list[float]:
    moves_s = []
    async with connect(addresses(nodes), timeout=60) as db:
        for partition in range(min(count, _TRANSFERS)):
            key = key_of(partition, count)
            leader = (await db.cluster.topic(topic))[partition].leader
            to = f"n{(int(leader[1:]) + 1) % len(nodes)}"
            began_s = time.monotonic()
            await db.cluster.transfer(to, topic=topic, partition=partition)
            while (await db.cluster.topic(topic))[partition].leader != to:  # noqa: ASYNC110
                await anyio.sleep(0.02)
            await db.publish(topic, b"moved", key=key)
            moves_s.append(time.monotonic() - began_s)
    return moves_s
