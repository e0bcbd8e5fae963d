"""The network connections of a client that runs in the generator's own process."""

from contextlib import suppress
from itertools import count
from math import inf

import anyio.abc
import trio

from chronosdb.client import connect
from chronosdb.client.network.addresses import parse_addresses
from chronosdb.testing.network import AnyioStream
from tests.handlers.programs import names_in

_BALANCER = "balancer"
#: How long the balancer waits for a machine before it tries the next.
_BALANCER_S = 0.1


class DelayedStream(anyio.abc.ByteStream):
    """A connection whose sent bytes arrive later, whatever becomes of the sender meanwhile."""

    def __init__(self, stream, latency_s, life):
        #: Nothing arrives before this time.
        self.deaf_until_s = 0.0
        #: Whether a NAT has forgotten the connection, and drops its bytes without a word.
        self.is_forgotten = False
        #: Its row in `Life.relays`, if the balancer has chosen its machine.
        self.relay = None
        self._stream = stream
        self._latency_s = latency_s
        self._life = life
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
        if self._life is not None:
            self._life.sent_s.append(trio.current_time())
        with suppress(trio.ClosedResourceError):
            self._sender.send_nowait((trio.current_time() + self._latency_s, bytes(item)))

    async def receive(self, max_bytes=65536):
        while True:
            data = await self._stream.receive(max_bytes)
            if trio.current_time() < self.deaf_until_s:
                await trio.sleep_until(self.deaf_until_s)
            if not self.is_forgotten:
                for name in names_in(data) if self._life is not None else ():
                    self._life.received_s.setdefault(name, []).append(trio.current_time())
                return data

    async def send_eof(self):
        self.close()

    async def aclose(self):
        self.close()

    def close(self):
        self._sender.close()
        if self.relay is not None:
            self.relay[2] = min(self.relay[2], trio.current_time())


class Connections:
    """Opens the connections of one client, each with the same round trip.

    A consumer passes its `life`, in which they record their traffic.
    """

    def __init__(self, world, latency_s, life=None):
        self._world = world
        self._latency_s = 0 if world.stage.adds_latency else latency_s
        self._life = life
        self._relays = [] if life is None else life.relays
        self._streams = []
        self._uncounted_s = 0.0
        self._is_balanced = False
        self._turns = count()

    def connect(self, addresses=None, **seams):
        """Connect the public client, with its default timeout."""
        stage = self._world.stage
        if not self._world.program.is_real:
            seams["uncounted_s"] = lambda: self._uncounted_s
        if self._world.program.has_one_address and not addresses:
            self._is_balanced = True
            addresses = _BALANCER
        return connect(
            addresses or stage.addresses, stream_factory=self._dial, seams=stage.seams(**seams)
        )

    def close(self):
        for stream in self._streams:
            stream.close()

    @property
    def opened(self):
        return len(self._streams)

    def forget(self):
        for stream in self._streams:
            stream.is_forgotten = True

    def suspend(self, seconds, uncounted_s):
        """The machine's network returns a moment after its processes."""
        self._uncounted_s += uncounted_s
        for stream in self._streams:
            stream.deaf_until_s = trio.current_time() + seconds + 0.1

    async def _dial(self, host, port):
        dial = self._balance if self._is_balanced else self._world.stage.dial
        plain = AnyioStream(await dial(host, port))
        self._streams.append(DelayedStream(plain, self._latency_s, self._life))
        if self._is_balanced:
            self._streams[-1].relay = self._relays[-1]
        self._world.start_soon(self._streams[-1].carry)
        return self._streams[-1]

    async def _balance(self, host, _port):
        """Connect to the machines in turn. No other name resolves."""
        stage = self._world.stage
        machines = parse_addresses(stage.addresses) if host == _BALANCER else ()
        for _ in machines:
            with suppress(OSError), trio.move_on_after(_BALANCER_S):
                number = next(self._turns) % len(machines)
                stream = await stage.dial(*machines[number])
                self._relays.append([number, trio.current_time(), inf])
                return stream
        raise OSError(f"cannot reach {host}")
