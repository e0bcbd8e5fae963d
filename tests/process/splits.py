"""Measure the split of a topic with many pending events, from 1 to 2 partitions.

Run with `python -m tests.process.splits`. A keyed worker handles single events meanwhile. In the
end, every pending event must be there, and every id must still be a duplicate.
"""

from __future__ import annotations

import tempfile
from itertools import count
from pathlib import Path

import click
import trio

from chronosdb.client import Event, Worker
from tests.process.machine_cluster import machine_cluster

_KEYS = 16
_BATCH = 5000
_FAR_MS = 2_000_000_000_000


def _timers(first, stop):
    return [
        Event(payload=b"x" * 100, message_id=f"timer-{n}", key=f"u{n}", schedule_ts=_FAR_MS + n)
        for n in range(first, stop)
    ]


async def _publish_timers(db, pending, step=_BATCH):
    """Publish a batch of the timers at every `step`, and return how many of them were new."""
    batches = (_timers(first, min(pending, first + _BATCH)) for first in range(0, pending, step))
    new = 0
    for batch in batches:
        new += sum(not result.duplicate for result in await db.publish_many("t", batch))
    return new


async def _publish_jobs(db, waits_s):
    for n in count():
        began_s = trio.current_time()
        await db.publish("t", b"", key=f"k{n % _KEYS}", after=0.2)
        waits_s.append(trio.current_time() - began_s)
        await trio.sleep(0.04)


async def _handle():
    await trio.sleep(0.05)


def _own_mb(pid):
    """Return a process's resident memory without its mapped files."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) / 1000


async def _watch_memory(cluster, peaks):
    while True:
        peaks[-1] = max(peaks[-1], *(_own_mb(one.pid) for one in cluster.machines.values()))
        await trio.sleep(0.1)


async def _split(db, peaks):
    """Split the topic while jobs flow, and return some figures."""
    waits_s = []
    worker = Worker()
    worker.handler("t", group="g", mode="keyed", concurrency=8)(_handle)
    async with worker.running(db), trio.open_nursery() as nursery:
        nursery.start_soon(_publish_jobs, db, waits_s)
        await trio.sleep(2)
        peaks.append(0.0)
        began_s = trio.current_time()
        await db.split_topic("t", 2)
        took_s = trio.current_time() - began_s
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    return {
        "s for the split": round(took_s, 1),
        "s for the slowest publish": round(max(waits_s), 2),
        "MB at most before it": round(peaks[0]),
        "MB at most during it": round(peaks[1]),
    }


async def run_split(directory, pending, machines):
    """Return the counts of faults, and the figures."""
    peaks = [0.0]
    async with machine_cluster(directory) as cluster:
        await cluster.found(*(f"n{number + 1}" for number in range(machines)))
        async with cluster.connect(60) as db, trio.open_nursery() as watching:
            watching.start_soon(_watch_memory, cluster, peaks)
            await db.create_topic("t")
            await _publish_timers(db, pending)
            figures = await _split(db, peaks)
            left = await db.count_pending("t", start=_FAR_MS)
            step = max(_BATCH, pending // 200)  # This checks a million ids at most.
            forgotten = await _publish_timers(db, pending, step)
            watching.cancel_scope.cancel()
    return {"timers lost or added": abs(left - pending), "ids forgotten": forgotten}, figures


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--pending", default=1_000_000, help="Number of pending events.")
@click.option("--machines", default=3)
def main(pending, machines):
    with tempfile.TemporaryDirectory() as home:
        faults, figures = trio.run(run_split, Path(home), pending, machines)
    for numbers in (faults, figures):
        click.echo(", ".join(f"{number:,} {name}" for name, number in numbers.items()))
    raise SystemExit(any(faults.values()))


if __name__ == "__main__":
    main()
