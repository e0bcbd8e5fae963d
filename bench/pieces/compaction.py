"""Measure the size of a compacted topic whose keys are updated many times."""

import random
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import Lab
from bench.node_process import NodeProcess
from chronosdb.client import Event, connect

_TOPIC: Final = "bench"
_BATCH: Final = 1000
#: One client task publishes this many events, to stay within its time limit.
_PART: Final = 250_000
_PAYLOAD_BYTES: Final = 256
#: Two checks for compaction, which are ten seconds apart.
_SETTLE_S: Final = 22.0


def piece(events: int = 5_000_000, count: tuple[int, ...] = (10_000,)) -> Piece:
    """Build a case for each number of keys."""
    return Piece(
        "compaction",
        f"compaction: publish {events:,} updates of random keys in batches of {_BATCH:,}, with a"
        " dedup window of 1 s; the size is that of the partition's files",
        [Case(f"{keys:,} keys", partial(_measure, events, keys)) for keys in count],
    )


def _measure(events: int, keys: int, lab: Lab) -> Figures:
    last: dict[bytes, int] = {}
    peak = 0
    with lab.home() as home, NodeProcess(home) as node:
        began_s = time.monotonic()
        for first in range(0, events, _PART):
            last |= lab.run(_update, node.address, range(first, min(events, first + _PART)), keys)
            peak = max(peak, _partition_bytes(home))
        rate = events / (time.monotonic() - began_s)
        before = -1
        size = _partition_bytes(home)
        while size != before:
            time.sleep(_SETTLE_S)
            node.wait_until_idle()
            before, size = size, _partition_bytes(home)
        if lab.run(_read, node.address) != last:
            raise BenchError("a key's last event is missing after compaction")
    live = sum(len(key) + _PAYLOAD_BYTES for key in last)
    return {"events/s": rate, "live MB": live / 1e6, "final MB": size / 1e6, "peak MB": peak / 1e6}


def _partition_bytes(home: Path) -> int:
    total = 0
    for path in home.glob("*/partitions/*/*"):
        with suppress(FileNotFoundError):  # Compaction has just deleted it.
            total += path.stat().st_size
    return total


async def _update(address: str, numbers: range, keys: int) -> dict[bytes, int]:
    """Publish numbered updates, and return each key's last number."""
    rng = random.Random(numbers.start)
    last = {}
    async with connect(address, timeout=60) as db:
        await db.create_topic(_TOPIC, cleanup="compact", dedup_window_ms=1000)
        for at in range(0, len(numbers), _BATCH):
            batch = [(b"user-%d" % rng.randrange(keys), n) for n in numbers[at : at + _BATCH]]
            last.update(batch)
            await db.publish_many(
                _TOPIC, [Event(payload=n.to_bytes(_PAYLOAD_BYTES), key=key) for key, n in batch]
            )
    return last


async def _read(address: str) -> dict[bytes | None, int]:
    async with connect(address, timeout=60) as db:
        events = db.replay(_TOPIC, by="fired")
        return {event.key: int.from_bytes(event.payload) async for event in events}
