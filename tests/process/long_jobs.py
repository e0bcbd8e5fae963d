"""Restart and kill the nodes of a cluster under eight workers with long jobs (I27).

Run with `python -m tests.process.long_jobs`. Each group mode has a topic. No job may start twice,
overlap another of its key or ordered partition, or be lost. The jobs of killed workers start again.
"""

from __future__ import annotations

import math
import tempfile
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from itertools import pairwise
from pathlib import Path
from random import Random

import click
import trio

from chronosdb.client import connect
from tests.process.cluster_nodes import Cluster
from tests.process.programs import Program

MODES = ("shared", "keyed", "fair", "ordered")
APPLICATION = """
import asyncio, os, time
from chronosdb.client import Worker

worker = Worker()

def say(what, mode, event):
    lane = {"keyed": event.key.decode(), "ordered": event.partition}.get(mode, event.message_id)
    os.write(1, f"job {what} {event.message_id} {mode}/{lane} {time.monotonic()}\\n".encode())

def declare(mode, concurrency):
    @worker.handler(mode, group="g", mode=mode, concurrency=concurrency)
    async def in_task(event, seconds: float):
        say("start", mode, event)
        await asyncio.sleep(seconds)
        say("end", mode, event)

declare("keyed", 8)
declare("fair", 8)
declare("ordered", 1)

@worker.handler("shared", group="g", mode="shared", concurrency=8)
def in_thread(event, seconds: float):
    say("start", "shared", event)
    time.sleep(seconds)
    say("end", "shared", event)
"""


async def keep_busy(db, mode, longest_s, ids, stop):
    """Keep a topic's workers busy, with a few jobs waiting."""
    random = Random(mode)
    while not stop.is_set():
        if (await db.group(mode, "g")).lag < (8 if mode == "ordered" else 40):
            seconds = math.exp(random.uniform(math.log(0.1), math.log(longest_s)))
            result = await db.publish(mode, json=seconds, key=f"k{random.randrange(40)}")
            ids.add(result.message_id)
        await trio.sleep(0.2)


async def until_drained(db, longest_s):
    """Wait until the workers have finished all jobs, but not for ever."""
    with trio.move_on_after(60 + 10 * longest_s):
        for mode in MODES:
            while (await db.group(mode, "g")).lag:  # noqa: ASYNC110
                await trio.sleep(0.5)


async def _disturb(cluster, rounds, on_fault):
    """Alternate a rolling restart of all nodes with a `kill -9` of a leader."""
    for number in range(rounds):
        for name in [*cluster.nodes, None]:
            await trio.sleep(1)
            leaders = [one for one in await cluster.leaders("shared") if one]
            victim = name or leaders[number % len(leaders)]
            on_fault()
            if name is None:
                await cluster.kill(victim)
                await trio.sleep(2)
            else:
                await cluster[victim].process.stop()
            await cluster.start(victim)
            with trio.fail_after(60):
                for mode in MODES:
                    while not await cluster.level(mode, lagging=True):  # noqa: ASYNC110
                        await trio.sleep(0.3)


def count_outcomes(published, fleet):
    starts = Counter()
    surviving = Counter()
    lanes = defaultdict(list)
    ended = set()
    for worker in fleet:
        began = {}
        for line in worker.output.splitlines():
            match line.split():
                case ["job", "start", name, _, time]:
                    began[name] = float(time)
                    starts[name] += 1
                    surviving[name] += worker.process.poll() is None
                case ["job", "end", name, lane, time]:
                    lanes[lane].append((began[name], float(time)))
                    ended.add(name)
    pairs = [pair for spans in lanes.values() for pair in pairwise(sorted(spans))]
    repeated = sum(count - 1 for count in surviving.values() if count)
    return {
        "published": len(published),
        "lost": len(published - ended),
        "started twice": repeated,
        "overlapping": sum(second[0] < first[1] for first, second in pairs),
        "repeated after a worker's death": starts.total() - len(starts) - repeated,
    }


async def run_jobs(directory, size, rounds, longest_s, *, kills_workers=False):
    """Run jobs through `rounds` rolling restarts and as many kills, and count the outcomes."""
    (directory / "app.py").write_text(APPLICATION)
    published = set()
    fleet = []
    stop = trio.Event()
    cluster = Cluster(directory, ("--http", "off"))
    async with (
        cluster.running(),
        connect(cluster.servers, timeout=60) as db,
        AsyncExitStack() as stack,
    ):

        def add_worker():
            command = (directory, cluster.servers, "chronos", "worker", "app:worker")
            fleet.append(stack.enter_context(Program(*command)))

        def on_fault():
            if kills_workers:
                fleet[-size].process.kill()
                add_worker()

        for mode in MODES:
            await db.create_topic(mode, 6, max_attempts=100)
        for _ in range(size):
            add_worker()
        for worker in fleet:
            await worker.prints(" handles ", len(MODES))
        async with trio.open_nursery() as nursery:
            for mode in MODES:
                nursery.start_soon(keep_busy, db, mode, longest_s, published, stop)
            await _disturb(cluster, rounds, on_fault)
            stop.set()
        await until_drained(db, longest_s)
        return count_outcomes(published, fleet)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--size", default=8, help="Number of worker processes.")
@click.option("--rounds", default=10, help="Number of rolling restarts, and of killed leaders.")
@click.option("--longest", default=60.0, help="Seconds of the longest job.")
@click.option("--kill-workers", is_flag=True, help="Also kill a worker whenever a node goes down.")
def main(size, rounds, longest, kill_workers):
    with tempfile.TemporaryDirectory() as home:
        counts = trio.run(
            lambda: run_jobs(Path(home), size, rounds, longest, kills_workers=kill_workers)
        )
    click.echo(", ".join(f"{count:,} {name}" for name, count in counts.items()))
    raise SystemExit(bool(counts["lost"] or counts["started twice"] or counts["overlapping"]))


if __name__ == "__main__":
    main()
