"""Connections whose clients are callbacks, so that a busy node cannot slow them down."""

from functools import partial
from math import inf
from operator import call

import trio

from chronosdb.node.runtime.network.streams import Stream
from chronosdb.testing.network import MemoryNetwork

_LATENCY_S = 0.0005
_READ_BYTES = 64 * 1024


class Poller:
    """Stands in for a node's poller: one step of one task reads from all wires that have input."""

    def __init__(self):
        self._ready = {}
        self._wake = trio.Event()

    def note(self, wire):
        self._ready[wire] = None
        self._wake.set()

    async def run(self):
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            ready, self._ready = self._ready, {}
            for wire in ready:
                wire.poll()


class Wire(Stream):
    """The node's end of a connection, with the methods of a `TcpStream`.

    The client gets data by `receiver`, and b"" at the end.
    """

    def __init__(self, processor, poller, address, receiver):
        self._processor = processor
        self._poller = poller
        self._address = address
        self._receiver = receiver
        self._input = bytearray()
        #: The node's callback for input, which returns whether it wants more.
        self._on_input = None
        self._has_left = self._is_closed = False

    def write(self, data):
        """Send data as the client."""
        self._input += data
        self._poller.note(self)

    def leave(self):
        """Close the connection as the client."""
        self._has_left = True
        self._poller.note(self)

    def poll(self):
        if (on_input := self._on_input) and self.has_input():
            self._on_input = None
            data = self.receive_now(_READ_BYTES)
            if on_input(data) and data:
                self._watch(on_input)

    def _watch(self, on_input):
        self._on_input = None if self._is_closed else on_input
        if self.has_input():
            self._poller.note(self)

    def start_receiving(self, receiver):
        self._on_input = receiver
        self.poll()

    async def receive_while(self, receiver, defer=call):
        ended = trio.Event()
        is_open = True

        def on_input(data):
            nonlocal is_open
            if (is_open := bool(data)) and receiver(data):
                return True
            defer(ended.set)
            return False

        self._watch(on_input)
        try:
            await ended.wait()
        finally:
            self._on_input = None
        return is_open

    async def receive_some(self, max_bytes=None):
        received = bytearray()
        await self.receive_while(received.extend)
        self._input[:0] = received[max_bytes or len(received) :]
        return bytes(received[:max_bytes])

    def receive_now(self, size, *, peek=False):
        data = bytes(self._input[:size])
        if not peek:
            del self._input[:size]
        return data

    def remote_host(self):
        return self._address

    def has_remote_closed(self):
        return self._has_left

    def has_input(self):
        return bool(self._input) or self._has_left

    def uses_reserved_descriptor(self, **_options):
        return False

    def send_now(self, data):
        if data:
            self._transmit(bytes(data))
        return len(data)

    async def send_all(self, data):
        self.send_now(data)
        await trio.lowlevel.checkpoint()

    async def wait_send_all_might_not_block(self):
        await trio.lowlevel.checkpoint()

    async def send_eof(self):
        self._transmit(b"")
        await trio.lowlevel.checkpoint()

    def close_with(self, data, **_options):
        self.send_now(data)
        self.close()

    def close(self):
        self._is_closed = True
        self._on_input = None
        self._transmit(b"")

    async def aclose(self):
        self.close()
        await trio.lowlevel.checkpoint()

    def _transmit(self, data):
        at_s = self._processor.current_time() + _LATENCY_S
        self._processor.call_at(at_s, partial(self._arrive, data))

    def _arrive(self, data):
        if not self._has_left:
            self._receiver(data)


class Port(trio.abc.Listener):
    """A listening socket. Like a node's real one, it accepts all waiting connections in one step."""

    def __init__(self):
        self.queue, self._arrivals = trio.open_memory_channel(inf)

    async def accept(self):
        try:
            return self._arrivals.receive_nowait()
        except trio.WouldBlock:
            return await self._arrivals.receive()

    def close_after_waiting(self):
        return []

    async def aclose(self):
        await trio.lowlevel.checkpoint()


class Ports(MemoryNetwork):
    """A network on which each listener of a node also accepts wires."""

    def __init__(self):
        super().__init__()
        self.ports = {}

    async def listen(self, host, port):
        self.ports[port] = Port()
        return [*await super().listen(host, port), self.ports[port]]
