"""Measure a deploy of a large fleet: it joins three nodes, and then leaves all at once."""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from operator import ne
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.node_process import NodeProcess, addresses
from bench.raw_client import RawClient, allow_connections, subscribe
from chronosdb.client import Client, Event, connect

TOPIC: Final = "orders"
_PARTITIONS: Final = 6


def piece(count: int = 10_000) -> Piece:
    """Build the cases: `count` connections in all, or half as many members on every node."""
    cases = [
        Case(f"{count // 2:,} members", partial(_measure, count // 2, joins=True)),
        Case(f"{count:,} connections", partial(_measure, -(-count // 3), joins=False)),
    ]
    return Piece("fleet", "fleet: clients join three nodes, and leave at once", cases)


def _measure(per_node: int, lab: Lab, *, joins: bool) -> Figures:
    allow_connections(3 * per_node)
    with lab.cluster(3, "--idle-timeout=1d") as nodes, ExitStack() as fleet:
        before = lab.run_here(_prepare, nodes)
        began_s = [node.cpu_s() for node in nodes]
        for number in range(per_node):
            for node in nodes:
                fleet.callback((client := RawClient(node.address)).close)
                if joins:
                    client.call([subscribe(1, TOPIC, "workers", f"m{number}")])
        join_s = max(node.cpu_s() - cpu_s for node, cpu_s in zip(nodes, began_s, strict=True))
        return {"join CPU s": join_s, **lab.run_here(_leave, nodes, fleet.close, before)}


async def _prepare(nodes: Sequence[NodeProcess]) -> list[object]:
    async with connect(addresses(nodes), timeout=60) as db:
        await db.create_topic(TOPIC, _PARTITIONS, replication=3)
        await db.create_group(TOPIC, "workers", mode="shared")
        return await _leaders(db)


async def _leaders(db: Client) -> list[object]:
    epochs = [one.epoch for one in await db.cluster.topic(TOPIC)]
    return [(await db.cluster.status()).leader, *epochs]


async def _leave(
    nodes: Sequence[NodeProcess], close: Callable[[], None], before: list[object]
) -> Figures:
    """Give the members events to hold, and then time publishes until all have left."""
    took_s: list[float] = []

    async def publish() -> None:
        while True:
            began_s = time.monotonic()
            await db.publish(TOPIC, b"x", key=str(len(took_s)))
            took_s.append(time.monotonic() - began_s)
            await anyio.sleep(0.01)

    async with connect(addresses(nodes), timeout=60) as db, anyio.create_task_group() as tasks:
        await db.publish_many(TOPIC, [Event(payload=b"x", key=str(n)) for n in range(1000)])
        await anyio.sleep(2)
        tasks.start_soon(publish)
        left_s = time.monotonic()
        await anyio.to_thread.run_sync(close)
        while any(node.open_files() > 200 for node in nodes):  # noqa: ASYNC110 - polls the nodes
            await anyio.sleep(0.5)
        gone_s = time.monotonic() - left_s
        await anyio.sleep(2)
        changes = sum(map(ne, await _leaders(db), before))
        tasks.cancel_scope.cancel()
    return {"leave s": gone_s, "publish max ms": max(took_s) * 1000, "leader changes": changes}
