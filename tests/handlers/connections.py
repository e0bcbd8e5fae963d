"""The network connections of a client that runs in the generator's own process."""

from __future__ import annotations

from contextlib import suppress
from math import inf

import anyio.abc
import trio

from chronosdb.client import connect
from chronosdb.testing.network import AnyioStream


class DelayedStream(anyio.abc.ByteStream):
    """A connection whose sent bytes arrive later, whatever becomes of the sender meanwhile."""

    def __init__(self, stream, latency_s, sent_s):
        #: Whether a NAT has forgotten the connection, and drops its bytes without a word.
        self.is_forgotten = False
        self._stream = stream
        self._latency_s = latency_s
        self._sent_s = sent_s
        self._sender, self._in_transit = trio.open_memory_channel(inf)

    async def carry(self):
        try:
            with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
                async for arrival_s, data in self._in_transit:
                    await trio.sleep_until(arrival_s)
                    if not self.is_forgotten:
                        await self._stream.send(data)
        finally:
            await trio.aclose_forcefully(self._stream)

    async def send(self, item):
        await trio.lowlevel.checkpoint()
        self._sent_s.append(trio.current_time())
        with suppress(trio.ClosedResourceError):
            self._sender.send_nowait((trio.current_time() + self._latency_s, item))

    async def receive(self, max_bytes=65536):
        while True:
            data = await self._stream.receive(max_bytes)
            if not self.is_forgotten:
                return data

    async def send_eof(self):
        self.close()

    async def aclose(self):
        self.close()

    def close(self):
        self._sender.close()


class Connections:
    """Opens the connections of one client, each with the same round trip."""

    def __init__(self, world, latency_s, sent_s=None):
        self._world = world
        self._latency_s = 0 if world.stage.adds_latency else latency_s
        self._sent_s = [] if sent_s is None else sent_s
        self._streams = []

    def connect(self, addresses=None, **seams):
        """Connect the public client, with its default timeout."""
        stage = self._world.stage
        return connect(
            addresses or stage.addresses, stream_factory=self._dial, seams=stage.seams(**seams)
        )

    def close(self):
        for stream in self._streams:
            stream.close()

    def forget(self):
        for stream in self._streams:
            stream.is_forgotten = True

    async def _dial(self, host, port):
        plain = AnyioStream(await self._world.stage.dial(host, port))
        self._streams.append(DelayedStream(plain, self._latency_s, self._sent_s))
        self._world.start_soon(self._streams[-1].carry)
        return self._streams[-1]
