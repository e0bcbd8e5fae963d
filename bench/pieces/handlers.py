"""Compare the worker runtime's throughput with a loop that awaits the ack of each event."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeAlias

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import Lab
from chronosdb.client import Client, Event, Worker, connect

Consume: TypeAlias = Callable[[Client, int], Awaitable[None]]

_NAME: Final = "bench"


def piece(events: int = 200_000) -> Piece:
    """Build a case for the loop and one for each kind of handler."""
    few = events // 20
    cases = [
        Case("loop that awaits each ack", partial(_measure, _loop, few)),
        Case("async handler", partial(_measure, partial(_work, threaded=False), events)),
        Case("def handler", partial(_measure, partial(_work, threaded=True), few)),
    ]
    title = (
        f"handlers: an empty handler with default options drains {events:,} events"
        f" (loop and def: {few:,}), until the last ack is durable"
    )
    return Piece("handlers", title, cases, baseline=cases[0].name)


def _measure(consume: Consume, events: int, lab: Lab) -> Figures:
    with lab.node() as node:
        return lab.run(_drain, node.address, consume, events)


async def _drain(address: str, consume: Consume, events: int) -> Figures:
    async with connect(address) as db:
        await db.create_topic(_NAME)
        await db.publish_many(_NAME, [Event(payload=bytes(256))] * events)
        began_s = time.perf_counter()
        cpu_s = time.process_time()
        await consume(db, events)
        wall_s = time.perf_counter() - began_s
        cpu_s = time.process_time() - cpu_s
        if lag := (await db.groups(_NAME))[0].lag:
            raise BenchError(f"{lag:,} events were not acked")
    return {"events/s": events / wall_s, "client CPU µs/event": cpu_s / events * 1e6}


async def _loop(db: Client, left: int) -> None:
    async with db.consume(_NAME, group=_NAME) as events:
        for _ in range(left):
            await (await anext(events)).ack()


async def _work(db: Client, left: int, *, threaded: bool) -> None:
    worker = Worker()

    def count(_event: object) -> None:
        nonlocal left
        left -= 1
        if not left:
            worker.stop()

    async def count_async(event: object) -> None:
        count(event)

    worker.handler(_NAME, group=_NAME)(count if threaded else count_async)
    await worker.run(db)
