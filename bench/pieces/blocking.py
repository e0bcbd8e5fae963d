"""Compare the latency of one caller's single publishes on the blocking and the async client."""

from __future__ import annotations

import time
from functools import partial
from statistics import median
from typing import Final

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from chronosdb.client import connect, sync

_PAYLOAD: Final = bytes(256)
#: The clients take turns of this many publishes, so that both see the same disk and load.
_TURN: Final = 100


def piece(events: int = 10_000) -> Piece:
    """Build one case that measures both clients against the same node."""
    title = f"blocking: one caller publishes {events:,} single events with each client, in turns"
    return Piece("blocking", title, [Case("single publishes", partial(_measure, events))])


def _measure(events: int, lab: Lab) -> Figures:
    with lab.node() as node:
        return lab.run(_publish, node.address, events)


async def _publish(address: str, events: int) -> Figures:
    async_s = []
    sync_s = []
    async with connect(address) as db:
        await db.create_topic("bench")
        with sync.connect(address) as blocking:
            for _ in range(events // _TURN):
                for _ in range(_TURN):
                    began_s = time.perf_counter()
                    await db.publish("bench", _PAYLOAD, after=3600)
                    async_s.append(time.perf_counter() - began_s)
                for _ in range(_TURN):
                    began_s = time.perf_counter()
                    blocking.publish("bench", _PAYLOAD, after=3600)
                    sync_s.append(time.perf_counter() - began_s)
    return {
        "sync / async": median(sync_s) / median(async_s),
        "sync p50 µs": median(sync_s) * 1e6,
        "async p50 µs": median(async_s) * 1e6,
    }
