"""Runs the specification's one-node programs against a real node process.

    pytest tests/process/specification.py

The node has its driver, threads, disk and sockets. Only its clocks are replaced, so that they can jump.
"""

import mmap
import shutil
import time
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from chronosdb.client import connect
from chronosdb.client.runtime.seams import Seams
from chronosdb.wal import DataDir
from tests.process.harness import NodeProcess, chronos, free_port
from tests.spec import programs, rules
from tests.spec.test_programs import *  # noqa: F403 - the tests of this module
from tests.spec.world import TOPIC, Proxy, World, to_ms
from tests.support.http_api import Api
from tests.support.kafka import RawKafka
from tests.support.webhooks import Receiver

HOST = "127.0.0.1"


class SharedClock(trio.abc.Clock):
    """Real time with jumps, which the node reads from a file."""

    def __init__(self, path):
        path.write_bytes(bytes(16))
        with path.open("r+b") as file:
            self._offsets = memoryview(mmap.mmap(file.fileno(), 16)).cast("q")
        self.path = path

    def start_clock(self):
        self._offsets[0] = -time.monotonic_ns()
        self.offset_ms = to_ms(0)

    @property
    def offset_ms(self):
        """The node's wall time at the start."""
        return self._offsets[1] // 10**6

    @offset_ms.setter
    def offset_ms(self, value):
        self._offsets[1] = value * 10**6

    def current_time(self):
        return (time.monotonic_ns() + self._offsets[0]) / 1e9

    def deadline_to_sleep_time(self, deadline):
        return deadline - self.current_time()

    def jump(self, seconds):
        self._offsets[0] += round(seconds * 1e9)


class SocketApi(Api):
    def __init__(self, port):
        self._url = f"http://{HOST}:{port}/api/v1"

    async def send(self, method, path, **options):
        async with httpx.AsyncClient(base_url=self._url, timeout=30, trust_env=False) as client:
            return await client.request(method, path, **options)


class ProcessWorld(World):
    def __init__(self, directory, hook_port):
        clock = trio.lowlevel.current_clock()
        self._http = free_port()
        self._kafka = free_port()
        options = (
            f"--http {HOST}:{self._http} --kafka-listen {HOST}:{self._kafka} --idle-timeout 1d"
            f" --webhook-allow http://{HOST}:{hook_port} --webhook-allow-net {HOST}/32"
            " --erasure-delay 1s"
        )
        path = Path(__file__).with_name("suspended")
        wrapper = "env", f"PYTHONPATH={path}", f"CLOCK_OFFSETS={clock.path}"
        self.node = NodeProcess(
            directory / "data", directory / "log", options.split(), wrapper=wrapper
        )
        self.node.wall = clock
        self.machines = [self.node]
        self.cluster = None
        self.proxy = Proxy()  # The client bypasses it, so its restart is only a pause.
        self.receiver = Receiver()

    def api(self):
        return SocketApi(self._http)

    @asynccontextmanager
    async def kafka(self, _partition):
        async with await trio.open_tcp_stream(HOST, self._kafka) as stream:
            yield RawKafka(stream)

    async def age(self):
        await self.db.create_group(TOPIC, "passing", start="latest")
        await self.db.delete_group(TOPIC, "passing")
        for _ in range(3):
            self.node.wall.jump(10)
            await trio.sleep(0.7)

    async def restart(self, how, _partition):
        node = self.node
        backup = str(self.node.data_dir.with_name("backup"))
        if how == "restore":
            assert (await chronos("backup", "create", backup, node=node)).code == 0
        await (node.stop() if how == "stop" else node.kill())
        if how == "rebuild":
            shutil.rmtree(DataDir(str(node.data_dir)).views)
        if how == "restore":
            shutil.rmtree(node.data_dir)
            ended = await chronos("backup", "restore", backup, "--data-dir", str(node.data_dir))
            assert ended.code == 0, ended
            shutil.rmtree(backup)
        await self.revive()

    def holders(self, texts):
        files = [path for path in self.node.data_dir.rglob("*") if path.is_file()]
        return {
            text: path for path in files for text in texts if text.encode() in path.read_bytes()
        }


@pytest.fixture(autouse=True)
def real_process(monkeypatch, tmp_path_factory):
    hook_port = free_port()

    @asynccontextmanager
    async def world(nodes, _seed, **_):
        if nodes > 1:
            pytest.skip("a cluster's programs need the in-memory network")
        one = ProcessWorld(tmp_path_factory.mktemp("node"), hook_port)
        clock = one.node.wall
        seams = Seams(now_ms=lambda: to_ms(clock.current_time() / 3600))
        async with one.node, trio.open_nursery() as nursery:
            await nursery.start(partial(trio.serve_tcp, one.receiver.serve, hook_port, host=HOST))
            await one.node.start()
            async with connect(one.node.address, timeout=30, seams=seams) as one.db:
                yield one
            nursery.cancel_scope.cancel()

    offsets = tmp_path_factory.mktemp("clock") / "offsets"
    monkeypatch.setattr(programs, "MockClock", lambda **_: SharedClock(offsets))
    monkeypatch.setattr(programs, "world", world)
    monkeypatch.setattr(rules, "URL", f"http://{HOST}:{hook_port}/due")
