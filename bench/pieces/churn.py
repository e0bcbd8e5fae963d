"""Measure whether memory levels off while connections, groups and topics come and go."""

from __future__ import annotations

import time
from functools import partial
from statistics import median
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.node_process import NodeProcess
from chronosdb.client import Client, connect

TOPIC: Final = "orders"
#: With these, the stored data stops growing after some minutes.
_OPTIONS: Final = (
    "--record-cache=1MiB",
    "--segment-bytes=1MiB",
    "--retention=2m",
    "--dedup-window=1m",
)


def piece(seconds: float = 3600.0, rate: int = 60) -> Piece:
    """Build the case: a connection every second, a group every 5, and a topic every 15."""
    case = Case(f"{rate}/s for {seconds:,.0f} s", partial(_measure, seconds, rate))
    return Piece("churn", "churn: resident memory after each quarter", [case], runs=1)


def _measure(seconds: float, rate: int, lab: Lab) -> Figures:
    with lab.node(*_OPTIONS) as node:
        sizes = anyio.run(_churn, node, max(4, round(seconds)), rate)
    first, half, third, end = (median(sizes[: len(sizes) * n // 4][-60:]) for n in range(1, 5))
    quarters = {"1/4 MB": first, "2/4 MB": half, "3/4 MB": third, "end MB": end}
    return {"second half MB": end - half, **quarters}


async def _churn(node: NodeProcess, seconds: int, rate: int) -> list[float]:
    sizes = []
    began_s = time.monotonic()
    async with connect(node.address, timeout=60) as db, anyio.create_task_group() as tasks:
        await db.create_topic(TOPIC, 4)
        tasks.start_soon(_consume, db)
        for number in range(seconds * rate):
            await anyio.sleep(max(0, began_s + number / rate - time.monotonic()))
            tasks.start_soon(partial(db.publish, TOPIC, bytes(256), key=str(number), after=1))
            if number % rate == 0:
                tasks.start_soon(_visit, node.address, number // rate)
                sizes.append(node.rss_bytes() / 1e6)
        tasks.cancel_scope.cancel()
    return sizes


async def _consume(db: Client) -> None:
    async with db.consume(TOPIC, group="steady") as deliveries, anyio.create_task_group() as acks:
        async for delivery in deliveries:
            acks.start_soon(delivery.ack)


async def _visit(address: str, second: int) -> None:
    name = f"brief-{second}"
    async with connect(address, timeout=60) as db:
        await db.publish(TOPIC, b"x")
        if second % 5 == 0:
            async with db.consume(TOPIC, group=name, start="latest") as deliveries:
                await (await anext(deliveries)).ack()
            await db.delete_group(TOPIC, name)
        if second % 15 == 0:
            await db.create_topic(name, 2)
            await db.publish(name, b"x", after=60)
            await db.delete_topic(name)
