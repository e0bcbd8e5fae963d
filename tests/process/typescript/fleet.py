"""A cluster with fixed HTTP ports, and TypeScript workers on it."""

from contextlib import suppress
from functools import partial

import trio

from chronosdb.client import ChronosError
from tests.process.cluster_nodes import FOUNDERS, Cluster
from tests.process.harness import free_port
from tests.support.waiting import until


class HttpCluster(Cluster):
    """A cluster whose nodes keep their HTTP ports across restarts."""

    def __init__(self, directory):
        super().__init__(directory)
        self.http = {name: f"127.0.0.1:{free_port()}" for name in FOUNDERS}

    def urls(self, first):
        return ",".join(f"http://{self.http[n]}" for n in sorted(FOUNDERS, key=first.__ne__))

    def _node_options(self, node):
        return (*super()._node_options(node), "--http", self.http[node.name])


class Fleet:
    """The worker processes of a topic, and the log that they share."""

    def __init__(self, nursery, built, topic):
        self.processes = []
        self._nursery = nursery
        self._topic = topic
        self._log = built / f"{topic}.log"
        self._program = built / "test/programs/worker.js"
        self._log.touch()

    async def add(self, urls):
        command = ["node", self._program, urls, self._topic, self._log]
        process = await self._nursery.start(partial(trio.run_process, command, check=False))
        self.processes.append(process)
        await until(lambda: process.pid in self.logged("ready"), 400)

    def lines(self, kind):
        """Return the job and the lateness in ms of each line of a kind."""
        rows = (line.split() for line in self._log.read_text().split("\n")[:-1])
        return [(int(job), int(late_ms)) for name, job, late_ms in rows if name == kind]

    def logged(self, kind):
        return [job for job, _ in self.lines(kind)]

    async def stop(self):
        for process in self.processes:
            process.terminate()
        assert {await process.wait() for process in self.processes} == {0}


async def settled(condition):
    """Wait for an async condition, whose requests may fail during a failover."""
    while True:
        with suppress(ChronosError):
            if await condition():
                return
        await trio.sleep(0.2)
