"""A webhook's receiver on a real socket."""

import time
from contextlib import asynccontextmanager

import trio

from tests.process.harness import free_port
from tests.support.webhooks import Receiver


class LoopbackReceiver(Receiver):
    def __init__(self, nursery):
        super().__init__(lambda: time.time() * 1000)
        self._nursery = nursery
        self._port = free_port()
        self.origin = f"http://127.0.0.1:{self._port}"
        self.flags = ("--webhook-allow", self.origin, "--webhook-allow-net", "127.0.0.1")

    async def start(self):
        await self._nursery.start(self._listen)

    def stop(self):
        self._scope.cancel()

    async def _listen(self, task_status):
        with trio.CancelScope() as self._scope:
            await trio.serve_tcp(self.serve, self._port, host="127.0.0.1", task_status=task_status)


@asynccontextmanager
async def loopback_receiver():
    async with trio.open_nursery() as nursery:
        receiver = LoopbackReceiver(nursery)
        await receiver.start()
        yield receiver
        nursery.cancel_scope.cancel()
