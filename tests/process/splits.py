"""Split topics from 1 to 2 to 8 partitions under Python, TypeScript and Celery workers (I33).

Run with `python -m tests.process.splits`. The Python topic also holds many pending events, and its
leader is killed during the second split. No job may be lost, early, repeated or out of its key's
order, and every old id must still be a duplicate.
"""

from __future__ import annotations

import json
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import click
import trio
from celery import Celery

from chronosdb.client import Event
from tests.process.harness import now_ms
from tests.process.machine_cluster import machine_cluster
from tests.process.programs import Program
from tests.process.typescript.toolchain import build

TOPICS = ("python", "typescript", "celery")
_KEYS = 16
_BATCH = 5000
_FAR_MS = 2_000_000_000_000
_CELERY = {"fair": True}
APPLICATION = f"""
import os, time
from celery import Celery
from chronosdb.client import Worker

def run(topic, job):
    with open("starts", "a") as starts:
        starts.write(f"{{topic}} {{job['key']}} {{job['n']}} {{time.time() * 1000 - job['due']}}\\n")
    time.sleep(0.05)

worker = Worker()
app = Celery(broker=f"chronos://{{os.environ['CHRONOS_SERVER']}}/")
app.conf.broker_transport_options = {_CELERY}

@worker.handler("python", group="g", mode="keyed", concurrency=8)
def in_python(event, job: dict):
    run("python", job)

@app.task(acks_late=True, name="handle")
def in_celery(job):
    run("celery", job)
"""
SCRIPT = """
const { appendFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
async function handle({ json: job }) {
  appendFileSync("starts", `typescript ${job.key} ${job.n} ${Date.now() - job.due}\\n`);
  await sleep(50);
}
require(process.argv[1]).connect(JSON.parse(process.argv[2]))
  .then((db) => db.worker("typescript", "g", handle, { mode: "keyed", concurrency: 8 }).closed);
"""


def _timers(first, stop):
    return [
        Event(payload=b"x" * 100, message_id=f"timer-{n}", key=f"u{n}", schedule_ts=_FAR_MS + n)
        for n in range(first, stop)
    ]


class _Jobs:
    """Sends numbered jobs of a few keys to each topic."""

    def __init__(self, db, servers):
        self._db = db
        self._celery = Celery(broker=f"chronos://{servers}/")
        self._celery.conf.broker_transport_options = _CELERY
        # By default, Celery gives up on a send long before a failover has ended.
        self._celery.conf.task_publish_retry_policy = {"max_retries": None, "interval_max": 0.2}
        self.sent = set()
        self.stop = trio.Event()
        #: The longest time that a publish to the Python topic has taken.
        self.longest_s = 0.0

    async def send(self, topic):
        for n in count():
            job = {"key": f"k{n % _KEYS}", "n": n, "due": now_ms() + 200}
            began_s = trio.current_time()
            if topic == "celery":
                await trio.to_thread.run_sync(self._send_task, job)
            else:
                await self._db.publish(topic, json=job, key=job["key"], at=job["due"])
            if topic == "python":
                self.longest_s = max(self.longest_s, trio.current_time() - began_s)
            self.sent.add((topic, job["key"], n))
            await trio.sleep(0.04)
            if self.stop.is_set():
                break

    def _send_task(self, job):
        delay_s = (job["due"] - now_ms()) / 1000 + 0.002
        self._celery.send_task(
            "handle", [job], countdown=delay_s, headers={"chronos_key": job["key"]}
        )

    def faults(self, starts):
        """Count what is wrong, given the lines that the jobs have written."""
        rows = [line.split() for line in starts.read_text().splitlines()]
        started = Counter((topic, key, int(n)) for topic, key, n, _ in rows)
        lanes = defaultdict(list)
        for topic, key, n in started:
            if topic != "celery":  # Its queues are fair, which does not order a key's jobs.
                lanes[topic, key].append(n)
        return {
            "lost": len(self.sent - started.keys()),
            "early": sum(float(late_ms) < 0 for *_, late_ms in rows),
            "repeated": started.total() - len(started),
            "keys out of order": sum(lane != sorted(lane) for lane in lanes.values()),
        }


def _pids(cluster):
    return [pid for one in cluster.machines.values() for pid in one.pids().values() or [one.pid]]


def _own_mb(pid):
    """Return a process's resident memory without its mapped files."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) / 1000


async def _watch_memory(cluster, peaks):
    pids = _pids(cluster)
    with suppress(OSError):  # A process was killed.
        while True:
            peaks[-1] = max(peaks[-1], *map(_own_mb, pids))
            await trio.sleep(0.1)


async def _kill_midway(cluster, db):
    """Kill the Python topic's first leader once its split has copied something."""
    while not (await db.split_status("python")).copied_bytes:  # noqa: ASYNC110
        await trio.sleep(0.02)
    name = (await db.cluster.topic("python"))[0].leader.partition(".")[0]
    await cluster[name].kill()
    await trio.sleep(2)
    await cluster.start(name)


async def _split_all(db, partitions):
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for topic in TOPICS:
            nursery.start_soon(db.split_topic, topic, partitions)
    await trio.sleep(1)
    return round(trio.current_time() - began_s - 1, 1)


async def _busiest_share(cluster, db):
    """Rebalance, and return the largest part of the nodes' CPU time that one process takes."""

    def cpu_s():
        return [time.clock_gettime(~pid << 3 | 2) for pid in pids]

    async def consume():
        async with db.consume("python", group="load", mode="shared", start="latest") as events:
            async for event in events:
                await event.ack()

    await db.cluster.rebalance()
    await cluster.until(lambda status: not (status.moving or status.behind), 600)
    pids = _pids(cluster)
    with trio.move_on_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume)
            before = cpu_s()
            while True:
                nursery.start_soon(db.publish, "python", b"x" * 100)
                await trio.sleep(0.003)
    used = [after - earlier for after, earlier in zip(cpu_s(), before, strict=True)]
    return round(max(used) / sum(used), 2)


def _start_workers(stack, directory, cluster, package):
    (directory / "app.py").write_text(APPLICATION)
    celery = "celery", "-A", "app", "worker", "-P", "threads", "-c", "8", "--without-mingle"
    for command in (("chronos", "worker", "app:worker"), celery):
        stack.enter_context(Program(directory, cluster.servers, *command))
    urls = json.dumps([f"http://{one.http}" for one in cluster.machines.values()])
    script = subprocess.Popen(["node", "-e", SCRIPT, package, urls], cwd=directory)
    stack.enter_context(script)
    stack.callback(script.kill)


async def _grow(cluster, db, jobs, starts, peaks):
    """Split twice while the jobs flow, and wait for the last ones. Return some figures."""
    async with trio.open_nursery() as nursery:
        for topic in TOPICS:
            nursery.start_soon(jobs.send, topic)
        with trio.fail_after(60):
            while not all(topic in starts.read_text() for topic in TOPICS):  # noqa: ASYNC110
                await trio.sleep(0.1)
        peaks.append(0.0)
        jobs.longest_s = 0.0
        figures = {"s for the first split": await _split_all(db, 2)}
        figures["s for its slowest publish"] = round(jobs.longest_s, 2)
        figures["MB at most before it"] = round(peaks[0])
        figures["MB at most during it"] = round(peaks[1])
        if len(cluster.machines) > 1:
            nursery.start_soon(_kill_midway, cluster, db)
            figures["s for the second"] = await _split_all(db, 8)
        jobs.stop.set()
    with trio.move_on_after(60):
        while jobs.faults(starts)["lost"]:  # noqa: ASYNC110
            await trio.sleep(0.5)
    return figures | {"jobs": len(jobs.sent)}


async def _publish_timers(db, pending, step=_BATCH):
    """Publish a batch of the timers at every `step`, and return how many of them were new."""
    batches = (_timers(first, min(pending, first + _BATCH)) for first in range(0, pending, step))
    new = 0
    for batch in batches:
        new += sum(not result.duplicate for result in await db.publish_many("python", batch))
    return new


async def run_splits(directory, pending, machines=3, workers=1):
    """Return the counts of faults, and some figures."""
    package = await build(directory / "typescript") / "src/index.js"
    (starts := directory / "starts").touch()
    peaks = [0.0]
    settings = {"workers": workers} if workers > 1 else {}
    async with machine_cluster(directory, **settings) as cluster:
        await cluster.found(*(f"n{number + 1}" for number in range(machines)))
        await cluster.until(lambda status: len(status.nodes) == machines * workers)
        async with cluster.connect(60) as db, trio.open_nursery() as watching:
            watching.start_soon(_watch_memory, cluster, peaks)
            for topic in TOPICS[:2]:
                await db.create_topic(topic)
            await _publish_timers(db, pending)
            jobs = _Jobs(db, cluster.servers)
            with ExitStack() as stack:
                _start_workers(stack, directory, cluster, package)
                figures = await _grow(cluster, db, jobs, starts, peaks)
            faults = jobs.faults(starts)
            faults["timers lost or added"] = abs(await db.count_pending("python") - pending)
            step = max(_BATCH, pending // 200)  # This checks a million ids at most.
            faults["ids forgotten"] = await _publish_timers(db, pending, step)
            if workers > 1:
                figures["of the CPU time in the busiest process"] = await _busiest_share(
                    cluster, db
                )
            watching.cancel_scope.cancel()
    return faults, figures


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--pending", default=1_000_000, help="Number of pending events.")
@click.option("--machines", default=3, help="With one, there is only the first split, and no kill.")
@click.option("--workers", default=1, help="With several per machine, also measure their shares.")
def main(pending, machines, workers):
    with tempfile.TemporaryDirectory() as home:
        faults, figures = trio.run(run_splits, Path(home), pending, machines, workers)
    for numbers in (faults, figures):
        click.echo(", ".join(f"{number:,} {name}" for name, number in numbers.items()))
    raise SystemExit(any(faults.values()))


if __name__ == "__main__":
    main()
