"""Measure a webhook's call rate, and its lateness beside that of a worker."""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.lab import GRACE_S, WORK_S_MAX, Lab
from bench.load import now_ms
from bench.node_process import NodeProcess
from bench.quantiles import spread
from chronosdb.client import Client, Delivery, Event, Worker, connect

_NAME: Final = "bench"
ALLOW_LOOPBACK: Final = (
    "--webhook-allow",
    "http://127.0.0.1:*",
    "--webhook-allow-net",
    "127.0.0.1",
)
_PARTITIONS: Final = 4
#: The time for starting the client processes and publishing, before the first event is due.
_LEAD_MS: Final = 5000
_WAIT_S: Final = 30.0
_HEADERS: Final = re.compile(
    rb"content-length: (\d+).*webhook-id: (\S+).*schedule-ts: (\d+)", re.DOTALL
)


def piece(events: int = 20_000, rate: int = 200, seconds: float = 15.0) -> Piece:
    """Build a case for the call rate and one for lateness."""
    cases = [
        Case(f"drain {events:,} events", partial(_throughput, events)),
        Case(f"{rate:,}/s, beside a worker", partial(_lateness, int(rate * seconds), seconds)),
    ]
    title = (
        "webhooks: signed calls with the default concurrency to a loopback receiver, from"
        f" {_PARTITIONS} partitions; the worker gets the same events in another group"
    )
    return Piece("webhooks", title, cases)


class Receiver(asyncio.Protocol):
    """Responds 204 at once. It reads just enough of a request to leave the CPU to the node."""

    def __init__(self, arrived: Callable[[bytes, int], None]) -> None:
        self._arrived = arrived
        self._data = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._data += data
        head, complete, body = self._data.partition(b"\r\n\r\n")
        if complete and (found := _HEADERS.search(head)) and len(body) == int(found[1]):
            self._data = b""
            self._arrived(found[2], int(found[3]))
            self._transport.write(b"HTTP/1.1 204 No Content\r\n\r\n")


@asynccontextmanager
async def _webhook(db: Client, events: int) -> AsyncIterator[list[tuple[bytes, float]]]:
    """Yield the id and lateness of each call. Leave the block once all events have arrived."""
    calls: list[tuple[bytes, float]] = []
    done = anyio.Event()

    def arrived(name: bytes, due_ms: int) -> None:
        calls.append((name, time.time() * 1000 - due_ms))
        if len(calls) == events:
            done.set()

    server = await asyncio.get_running_loop().create_server(partial(Receiver, arrived), "127.0.0.1")
    await db.webhooks.create(
        _NAME, "hook", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    )
    yield calls
    while not done.is_set():
        before = len(calls)
        with anyio.move_on_after(_WAIT_S):
            await done.wait()
        if len(calls) == before:
            break
    server.close()


@contextmanager
def _node(lab: Lab) -> Iterator[NodeProcess]:
    with lab.home() as home, NodeProcess(home, ALLOW_LOOPBACK) as node:
        yield node


def _throughput(events: int, lab: Lab) -> Figures:
    with _node(lab) as node:
        lab.run(_publish, node.address, [None] * events)
        cpu_s = node.cpu_s()
        figures = lab.run(_drain, node.address, events)
        return {**figures, "node CPU µs/event": (node.cpu_s() - cpu_s) / events * 1e6}


def _lateness(events: int, seconds: float, lab: Lab) -> Figures:
    with _node(lab) as node:
        start_ms = now_ms() + _LEAD_MS
        dues = [start_ms + random.randrange(int(seconds * 1000)) for _ in range(events)]
        lab.run_here(_publish, node.address, dues)
        working = lab.start(_work, node.address, events)
        figures = lab.run(_receive, node.address, events)
        worker = spread(working.result(WORK_S_MAX + GRACE_S))
        return {
            **figures,
            "worker p50 ms": worker["p50 ms"],
            "worker p99 ms": worker["p99 ms"],
            "p99 ratio": figures["p99 ms"] / worker["p99 ms"],
        }


async def _publish(address: str, dues: list[int] | list[None]) -> None:
    async with connect(address) as db:
        await db.create_topic(_NAME, _PARTITIONS)
        events = [Event(payload=b'"%s"' % (b"x" * 254), schedule_ts=due_ms) for due_ms in dues]
        await db.publish_many(_NAME, events)


async def _drain(address: str, events: int) -> Figures:
    async with connect(address) as db:
        began_s = time.perf_counter()
        async with _webhook(db, events) as calls:
            pass
        return {"calls/s": len(calls) / (time.perf_counter() - began_s), **_faults(calls, events)}


async def _receive(address: str, events: int) -> Figures:
    async with connect(address) as db, _webhook(db, events) as calls:
        pass
    late = spread([late_ms for _, late_ms in calls])
    return {"p50 ms": late["p50 ms"], "p99 ms": late["p99 ms"], **_faults(calls, events)}


async def _work(address: str, events: int) -> list[float]:
    worker = Worker()
    late_ms = []

    @worker.handler(_NAME, group="worker")
    async def note(event: Delivery) -> None:
        late_ms.append(time.time() * 1000 - event.schedule_ts)
        if len(late_ms) == events:
            worker.stop()

    async with connect(address) as db:
        await worker.run(db)
    return late_ms


def _faults(calls: list[tuple[bytes, float]], events: int) -> Figures:
    distinct = len({name for name, _ in calls})
    early = sum(late_ms < 0 for _, late_ms in calls)
    return {"missing": events - distinct, "twice": len(calls) - distinct, "early": early}
