"""Compare a transaction with one effect with a publish followed by an ack."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeAlias

import anyio

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import Lab
from chronosdb.client import Client, Delivery, Event, connect

Step: TypeAlias = Callable[[Client, Delivery], Awaitable[None]]

_DELAY_S: Final = 3600


def piece(events: int = 5000, callers: int = 1) -> Piece:
    """Build one case for each way to schedule a follow-up."""
    cases = [
        Case("publish, then ack", partial(_measure, _separately, events, callers)),
        Case("transaction", partial(_measure, _together, events, callers)),
    ]
    title = (
        f"transactions: {callers} handler(s) schedule a follow-up in another topic for each of"
        f" {events:,} events, until the last follow-up is stored"
    )
    return Piece("transactions", title, cases, baseline=cases[0].name)


async def _separately(db: Client, event: Delivery) -> None:
    await db.publish("out", event.payload, after=_DELAY_S)
    await event.ack()


async def _together(_db: Client, event: Delivery) -> None:
    async with event.transaction() as tx:
        tx.publish("out", event.payload, after=_DELAY_S)


def _measure(step: Step, events: int, callers: int, lab: Lab) -> Figures:
    with lab.node() as node:
        return lab.run(_drain, node.address, step, events, callers)


async def _drain(address: str, step: Step, events: int, callers: int) -> Figures:
    turns = iter(range(events))

    async def handle() -> None:
        for _ in turns:
            await step(db, await anext(deliveries))

    async with connect(address) as db:
        await db.create_topic("in")
        await db.create_topic("out")
        await db.publish_many("in", [Event(payload=bytes(256))] * events)
        began_s = time.perf_counter()
        async with (
            db.consume("in", group="bench") as deliveries,
            anyio.create_task_group() as tasks,
        ):
            for _ in range(callers):
                tasks.start_soon(handle)
        while (stored := await db.count_pending("out")) < events:  # noqa: ASYNC110 - polling
            await anyio.sleep(0.001)
        wall_s = time.perf_counter() - began_s
    if stored > events:
        raise BenchError(f"{stored - events:,} follow-ups were stored twice")
    return {"events/s": events / wall_s}
