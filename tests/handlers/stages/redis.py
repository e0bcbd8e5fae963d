"""A Redis server as Celery's broker. It syncs each write, as ChronosDB does."""

import subprocess
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from tests.handlers.stages.real import Processes
from tests.process.harness import free_port


class RedisMachine:
    name = "redis"

    def __init__(self, folder):
        self.port = free_port()
        self._folder = folder
        self._process = None

    async def start(self):
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(self.port), "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always"]
        options = {"cwd": self._folder, "stdout": subprocess.DEVNULL}
        self._process = await trio.lowlevel.open_process(command, **options)
        await trio.sleep(0.5)

    async def stop(self):
        self._process.terminate()
        await self._process.wait()

    async def kill(self, _how=""):
        if self._process is not None:
            self._process.kill()
            await self._process.wait()


class RedisStage(Processes):
    #: It has no address for ChronosDB's client.
    addresses = ""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.machines = [RedisMachine(self.folder)]
        self.settings = {"broker": f"redis://{self.expose(self.machines[0].port)}/0"}

    async def found(self):
        await self.machines[0].start()


@asynccontextmanager
async def redis_stage(program, folder):
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        stack.callback(nursery.cancel_scope.cancel)
        stage = RedisStage(program, folder, nursery, stack)
        try:
            yield stage
        finally:
            with trio.CancelScope(shield=True):
                await stage.machines[0].kill()
