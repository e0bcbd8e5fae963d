"""Store many daily schedules on three nodes, and kill the scheduler while a tenth of them is due.

python -m tests.process.many_schedules [COUNT]
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import datetime as dt
import sys
import tempfile
import time
from pathlib import Path

import trio

from bench.node_process import cpu_s
from chronosdb.client import Client, connect
from tests.process.cluster_nodes import Cluster

_SAMPLE = 500


async def _put(db: Client, users: range, at_s: int, minutes: int = 60, callers: int = 128) -> None:
    """Store daily schedules that are spread over `minutes` from `at_s` on."""
    left = iter(users)

    async def put() -> None:
        for user in left:
            at = dt.datetime.fromtimestamp(at_s + user % minutes * 60, dt.UTC)
            cron = f"{at.second} {at.minute} {at.hour} * * *"
            await db.schedules.put(f"user-{user}", "digests", json=user, cron=cron)

    async with trio.open_nursery() as nursery:
        for _ in range(callers):
            nursery.start_soon(put)


async def _put_cost(db: Client, cluster: Cluster, first: int, at_s: int) -> tuple[float, float]:
    """Return the nodes' CPU time and the wall time of one put at a time, in ms."""

    def used() -> tuple[float, float]:
        return sum(cpu_s(node.process.pid) for node in cluster.nodes.values()), time.monotonic()

    before = used()
    await _put(db, range(first, first + _SAMPLE), at_s, callers=1)
    cpu, wall = ((now - then) * 1000 / _SAMPLE for now, then in zip(used(), before, strict=True))
    print(f"a put with {first:,} stored: {cpu:.2f} ms of CPU on the nodes, {wall:.2f} ms in all")
    return cpu, wall


async def run(directory: Path, count: int) -> bool:
    """Print the figures, and return whether all is well."""
    cluster = Cluster(directory, ("--http", "off", "--log-level", "info"))
    due = count // 10
    later_s = int(time.time() + 7200)
    async with cluster.running(), connect(cluster.servers, timeout=60) as db:
        await db.create_topic("digests", partitions=6, replication=3)
        await _put(db, range(1000), later_s)
        first = await _put_cost(db, cluster, 1000, later_s)
        logs = {path: path.stat().st_size for path in directory.glob("*.log")}  # noqa: ASYNC240
        began_s = time.time()
        await _put(db, range(1000 + _SAMPLE, count - due), later_s)
        rate = (count - due - 1000 - _SAMPLE) / (time.time() - began_s)
        due_s = int(time.time() + 1.3 * due / rate + _SAMPLE * first[1] / 400 + 5)
        await _put(db, range(count - due, count), due_s, minutes=1)
        last = await _put_cost(db, cluster, count, later_s)
        lost = sum(path.read_bytes()[at:].count(b"lost its lease") for path, at in logs.items())
        print(f"{rate:,.0f} concurrent puts per second; {lost} leases lost")
        leader = (await db.cluster.status()).leader
        ids = set[str]()
        lateness = list[int]()
        async with db.consume("digests", group="g", mode="shared", credits=due) as events:
            await trio.sleep(due_s - 2.5 + due / 50_000 - time.time())  # During its round.
            await cluster.kill(leader)
            while event := await events.receive(5 if len(ids) == due else 30):
                ids.add(event.message_id)
                lateness.append(event.lateness_ms)
                event.ack_nowait()
        stored = len([event async for event in db.replay("digests")])
    print(f"{len(ids):,} of {due:,} fired, {stored:,} stored; lateness to {max(lateness):,} ms")
    once = len(ids) == stored == len(lateness) == due
    return once and not lost and last[0] <= 2 * first[0]


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int, nargs="?", default=100_000)
    with tempfile.TemporaryDirectory() as folder:
        passed = trio.run(run, Path(folder), parser.parse_args().count)
    sys.exit(not passed)
