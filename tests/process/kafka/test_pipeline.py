"""A consume-transform-produce pipeline gives each output once, whatever is killed (I20)."""

import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from bench.host import free_ports
from chronosdb.client import Event, connect
from tests.process.harness import Workers
from tests.process.kafka.deployments import KafkaCluster

pytestmark = pytest.mark.soak

PARTITIONS = 4


class Pipeline:
    """Numbered inputs, and the processors that copy them."""

    def __init__(self, nursery, db, bootstrap):
        self._nursery = nursery
        self._db = db
        self._command = [sys.executable, Path(__file__).with_name("processor.py"), bootstrap]
        self._sent = self._commits = 0
        self.processors = {}

    async def start(self, name):
        run = partial(trio.run_process, [*self._command, name], stdout=subprocess.PIPE, check=False)
        self.processors[name] = process = await self._nursery.start(run)
        self._nursery.start_soon(self._count_commits, process.stdout)

    async def _count_commits(self, output):
        async with output:
            async for dots in output:
                self._commits += len(dots)

    async def busy(self):
        """Add inputs, and return while the processors are in the middle of them."""
        numbers = range(self._sent, self._sent + 60)
        self._sent = numbers.stop
        await self._db.publish_many("in", [Event(payload=b"%d" % n) for n in numbers])
        goal = self._commits + 20
        while self._commits < goal:  # noqa: ASYNC110
            await trio.sleep(0.01)

    async def check(self):
        """Wait for the last output. Each partition of "out" must then mirror its input."""
        db = self._db
        while sum(p.position for p in (await db.group("in", "g")).partitions) < self._sent:  # noqa: ASYNC110
            await trio.sleep(0.2)
        while len((await self._read("out"))[PARTITIONS]) < self._sent:  # noqa: ASYNC110
            await trio.sleep(0.2)
        await trio.sleep(1)
        copies = await self._read("out")
        assert sorted(map(int, copies.pop())) == list(range(self._sent))
        assert copies == (await self._read("in"))[:PARTITIONS]

    async def _read(self, topic):
        found = [[] for _ in range(PARTITIONS + 1)]
        async for event in self._db.replay(topic, by="fired"):
            found[event.partition].append(bytes(event.payload))
        return found


@asynccontextmanager
async def checked_pipeline(servers, bootstrap):
    async with connect(servers, timeout=60) as db, trio.open_nursery() as nursery:
        await db.create_topic("in", PARTITIONS)
        await db.create_topic("out", PARTITIONS + 1)
        pipeline = Pipeline(nursery, db, bootstrap)
        with trio.fail_after(200):
            await pipeline.start("a")
            await pipeline.start("b")
            await pipeline.busy()
            yield pipeline
            await pipeline.check()
        nursery.cancel_scope.cancel()


async def test_processors_and_leaders_of_a_cluster_are_killed(tmp_path):
    cluster = KafkaCluster(tmp_path)
    async with cluster.running(), checked_pipeline(cluster.servers, cluster.bootstrap) as pipeline:
        pipeline.processors["a"].kill()
        await pipeline.start("a")  # It aborts the transaction of its predecessor.
        await pipeline.busy()
        for topic in ("_kafka_transactions", "out"):
            victim = (await cluster.leaders(topic))[0]
            await cluster.kill(victim)
            await pipeline.busy()
            await cluster.start(victim)
        pipeline.processors["b"].kill()  # Its transaction must time out.
        await pipeline.busy()


async def test_a_processor_is_paused_and_workers_are_killed(tmp_path):
    async with Workers(tmp_path) as node:
        bootstrap = f"127.0.0.1:{free_ports(2)[0]}"
        node.options += ("--kafka-listen", bootstrap)
        await node.start(90)
        async with checked_pipeline(node.address, bootstrap) as pipeline:
            zombie = pipeline.processors["a"]
            zombie.send_signal(signal.SIGSTOP)
            try:
                await trio.sleep(4)  # Its partitions move to the other processor.
                await pipeline.busy()
            finally:
                zombie.send_signal(signal.SIGCONT)
            for name in sorted(node.pids()):
                os.kill(node.pids()[name], signal.SIGKILL)
                await node.until_ready(no=True)
                await node.until_ready()
                await pipeline.busy()
