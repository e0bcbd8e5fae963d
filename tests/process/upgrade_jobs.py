"""Long jobs that run during a rolling upgrade, on a worker of each version."""

import math
from collections import Counter, defaultdict
from contextlib import ExitStack, asynccontextmanager
from itertools import pairwise
from random import Random

import click
import trio

from chronosdb.client import connect
from tests.process.programs import Program
from tests.support.waiting import once_unused

_LONGEST_S = 10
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


async def keep_busy(db, mode, ids, stop):
    """Keep a topic's workers busy, with a few jobs waiting."""
    random = Random(mode)
    while not stop.is_set():
        if (await db.group(mode, "g")).lag < (8 if mode == "ordered" else 40):
            seconds = math.exp(random.uniform(math.log(0.1), math.log(_LONGEST_S)))
            result = await db.publish(mode, json=seconds, key=f"k{random.randrange(40)}")
            ids.add(result.message_id)
        await trio.sleep(0.2)


async def until_drained(db):
    """Wait until the workers have finished all jobs, but not for ever."""
    with trio.move_on_after(60 + 10 * _LONGEST_S):
        for mode in MODES:
            while (await db.group(mode, "g")).lag:  # noqa: ASYNC110
                await trio.sleep(0.5)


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


@asynccontextmanager
async def long_jobs(directory, cluster, versions, outcomes):
    """Keep a worker of each version busy during the block, and then add to the dict `outcomes`."""
    (directory / "app.py").write_text(APPLICATION)
    pki = cluster.pki
    login = ("--tls-ca", pki.ca, "--token-file", pki.token_file) if pki else ()
    command = (directory, cluster.servers, "chronos", *login, "worker", "app:worker")
    published = set()
    stop = trio.Event()
    async with connect(cluster.servers, timeout=60, **cluster.credentials) as db:
        for mode in MODES:
            await db.create_topic(mode, 2, max_attempts=100, ack_timeout_ms=30_000)
        with ExitStack() as stack:
            fleet = [stack.enter_context(Program(*command, wrapper=one)) for one in versions]
            for worker in fleet:
                await worker.prints(" handles ", len(MODES))
            async with trio.open_nursery() as nursery:
                for mode in MODES:
                    nursery.start_soon(keep_busy, db, mode, published, stop)
                yield
                stop.set()
            await until_drained(db)
            outcomes |= count_outcomes(published, fleet)
        for mode in MODES:  # The checker expects every log to belong to the recorded load.
            await once_unused(db.delete_topic, mode)
    click.echo("long jobs: " + ", ".join(f"{count:,} {name}" for name, count in outcomes.items()))
