"""A simulated network with latency, blocked links and broken connections.

A connection is two wires, one per direction. Like TCP, a wire delivers bytes unchanged and in
order. Bytes wait while the link is blocked, and a broken connection can lose any suffix of the
bytes in flight. A lost packet holds up all later bytes of its wire, and no other wire.
"""

import errno
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import final

import trio

from chronosdb.node.runtime.environment import Listeners
from chronosdb.testing.network import (
    BUFFER_BYTES,
    MemoryListener,
    MemoryStream,
    Pipe,
)
from chronosdb.testing.random_source import Random
from tests.simulation.leaping_clock import call_at
from tests.simulation.trace import Trace
from tests.support.webhooks import ADDRESS


@final
@dataclass(slots=True)
class Bottleneck:
    """A line that carries the chunks of several connections, one after another."""

    bytes_per_s: float
    _free_s: float = 0.0

    def delay_s(self, size: int) -> float:
        """Queue a chunk, and return the time until it has passed."""
        self._free_s = max(self._free_s, trio.current_time()) + size / self.bytes_per_s
        return self._free_s - trio.current_time()


@final
@dataclass(slots=True)
class Link:
    """The properties of the path from one host to another."""

    latency_s: float
    #: The maximum random delay added to each chunk. Chunks are never reordered.
    jitter_s: float
    bytes_per_s: float
    blocked: bool = False
    bottleneck: Bottleneck | None = None
    #: How long a new connection waits in the target's accept queue.
    accept_s: float = 0.0
    #: A larger chunk is lost, as on a path with a wrong MTU.
    largest_bytes: float = inf
    #: Whether a firewall refuses the source's new connections.
    rejects: bool = False


@final
class Wire(Pipe):
    """One direction of a connection."""

    def __init__(self, network: Network, name: str, link: Link) -> None:
        super().__init__()
        self.link = link
        self._network = network
        self._name = name
        #: Chunks in flight with their arrival times. An empty chunk means EOF.
        self._transit: deque[tuple[float, bytes]] = deque()
        self._transit_bytes = 0
        #: The arrival time of the last chunk. It never decreases, so chunks stay in order.
        self._last_s = trio.current_time() + link.accept_s
        #: The number of bytes that still get through before the connection breaks.
        self.breaks_after: int | None = None
        #: Whether the connection is broken. The receiver notices at `_last_s`.
        self.severed = False
        #: Whether the sending host is down.
        self.deserted = False
        #: Whether the receiving host is down, and so cannot reset the connection.
        self.unattended = False
        #: Whether all packets are lost, also those that close or reset the connection.
        self.silent = False
        #: When to wake the waiting receiver, or None if there is none. This is the arrival time of
        #: the first chunk, if known.
        self._woken_s: float | None = None

    def send_now(self, data: bytes | memoryview) -> int:
        if self.ended or self.severed or self.deserted or self.broken:
            return 0
        piece = data[: self._room(len(data))]
        if piece:
            self._carry(piece)
        return len(piece)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()
        rest = memoryview(data)
        while rest:
            if self.ended:
                raise trio.ClosedResourceError
            if self.severed or self.deserted or (self.broken and self._hears_resets):
                raise trio.BrokenResourceError
            room = self._room(len(rest))
            if room <= 0:
                await self._changed.wait()
                continue
            self._carry(bytes(rest[:room]))
            rest = rest[room:]

    async def receive_some(self, max_bytes: int | None) -> bytes:
        if self._data or self._transit or self.broken or self.severed:
            await trio.lowlevel.checkpoint()  # Otherwise the wait below is the checkpoint.
        while True:
            if self.broken:
                raise trio.ClosedResourceError
            next_s = self._arrive()
            if self._data:
                return self._take(max_bytes)
            if next_s == inf and self.severed and self._hears_resets:
                raise trio.BrokenResourceError
            if next_s < 0:
                return b""
            self._wake_at(next_s)
            try:
                await self._changed.wait()
            finally:
                self._woken_s = None

    def end(self) -> None:
        if not (self.ended or self.deserted or self.severed):
            self._put(b"")
        self.ended = True
        self.notify()

    def break_off(self) -> None:
        if not self.unattended:
            super().break_off()

    def sever(self, kept: int) -> None:
        """Break the wire, delivering only the first `kept` bytes in flight."""
        transit, self._transit = self._transit, deque()
        self._transit_bytes = 0
        for arrival_s, piece in transit:
            part = piece[:kept]
            if part:
                self._transit.append((arrival_s, part))
                self._transit_bytes += len(part)
            kept -= len(part)
        self.severed = True
        self.notify()

    def unblocked(self) -> None:
        """Resume delivery. Held chunks arrive no sooner than one latency from now."""
        earliest_s = trio.current_time() + self.link.latency_s
        self._transit = deque((max(at_s, earliest_s), piece) for at_s, piece in self._transit)
        self._last_s = max(self._last_s, earliest_s)
        self.notify()

    def retransmit(self) -> None:
        """Deliver the chunks that were lost, and those behind them."""
        self.silent = False
        if self._last_s == inf:
            known_s = [at_s for at_s, _ in self._transit if at_s < inf]
            self._last_s = max([*known_s, trio.current_time() + self.link.latency_s])
            self._transit = deque((min(at_s, self._last_s), piece) for at_s, piece in self._transit)
        self.notify()

    @property
    def _hears_resets(self) -> bool:
        return not (self.link.blocked or self.silent)

    def _room(self, size: int) -> int:
        """Return how much may be sent. Without a threshold, a long transfer's chunks would only shrink."""
        is_long = self.link.bottleneck or size > 4 * BUFFER_BYTES
        room = BUFFER_BYTES - self._transit_bytes - len(self._data)
        return room if room > (BUFFER_BYTES // 4 if is_long else 0) else 0

    def _carry(self, piece: bytes) -> None:
        self._network.trace.note("send", self._name, piece)
        if self.breaks_after is not None:
            if len(piece) >= self.breaks_after:
                self._network.broke(self, piece[: self.breaks_after])
                return
            self.breaks_after -= len(piece)
        self._put(piece)

    def put_last(self, piece: bytes) -> None:
        """Queue the last chunk before the connection breaks."""
        if piece:
            self._put(piece)

    def _put(self, piece: bytes) -> None:
        link = self.link
        delay_s = link.latency_s + link.jitter_s * self._network.random.random()
        if link.bottleneck is not None:
            delay_s += link.bottleneck.delay_s(len(piece))
        arrival_s = max(self._last_s, trio.current_time() + delay_s) + len(piece) / link.bytes_per_s
        if self.silent or (len(piece) > link.largest_bytes and not self.has_small_packets):
            arrival_s = inf
        self._last_s = arrival_s
        self._transit.append((arrival_s, piece))
        self._transit_bytes += len(piece)
        # Wake a waiting receiver on arrival rather than now, which saves a task switch.
        if self._woken_s is not None and arrival_s < self._woken_s and not self.link.blocked:
            self._wake_at(arrival_s)

    def _wake_at(self, time_s: float) -> None:
        self._woken_s = time_s
        if time_s < inf:
            call_at(time_s, partial(self._wake, time_s))

    def _wake(self, time_s: float) -> None:
        if self._woken_s == time_s:
            self.notify()

    def _arrive(self) -> float:
        """Buffer arrived chunks. Return the next arrival time, `inf` if unknown, or -1 at EOF."""
        now_s = trio.current_time()
        while self._transit and not self.link.blocked:
            arrival_s, piece = self._transit[0]
            if arrival_s > now_s:
                return arrival_s
            if not piece:
                return -1.0
            self._transit.popleft()
            self._transit_bytes -= len(piece)
            self._data += piece
        return inf

    def _take(self, max_bytes: int | None) -> bytes:
        network = self._network
        limit = len(self._data) if max_bytes is None else min(max_bytes, len(self._data))
        if limit > 1 and network.random.random() < network.short_reads:
            limit = network.random.randrange(1, limit)
        taken = bytes(self._data[:limit])
        del self._data[:limit]
        self.notify()
        return taken


@final
class Connection:
    """A connection between two hosts. `there` is the wire from client to server."""

    def __init__(self, network: Network, client: str, server: str) -> None:
        number = next(network.numbers)
        self.ends = (client, server)
        self.there = Wire(network, f"{number}>{server}", network.link(client, server))
        self.back = Wire(network, f"{number}<{server}", network.link(server, client))

    @property
    def wires(self) -> tuple[Wire, Wire]:
        return self.there, self.back

    @property
    def over(self) -> bool:
        """Whether both directions are closed or broken."""
        return all(wire.severed or (wire.ended and wire.broken) for wire in self.wires)

    def sever(self, random: Random) -> None:
        """Break both directions at a random point in the bytes in flight."""
        for wire in self.wires:
            wire.sever(random.choice((0, random.randrange(1, 4000), BUFFER_BYTES)))

    def silence(self) -> None:
        """Lose all further packets, as a firewall does that has forgotten the connection."""
        for wire in self.wires:
            wire.silent = True

    def retransmit(self) -> None:
        """End the silence, and deliver what was lost."""
        for wire in self.wires:
            wire.retransmit()

    def desert(self, machine: str) -> None:
        """Mark one end's host as down, without notifying the other end."""
        out, into = self.wires if self.ends[0] == machine else reversed(self.wires)
        out.deserted = into.unattended = True


@final
class Network:
    """The links, listeners and connections of all simulated hosts."""

    def __init__(self, trace: Trace, random: Random, *, short_reads: float) -> None:
        self.trace = trace
        self.random = random
        #: The probability that a read returns only part of the available data.
        self.short_reads = short_reads
        self.numbers: Iterator[int] = iter(range(1_000_000))
        self._links: dict[tuple[str, str], Link] = {}
        self._connections: list[Connection] = []
        #: Called when a fault breaks a connection.
        self.on_broken = lambda: None
        self._listeners: dict[tuple[str, int], MemoryListener] = {}
        #: Machines without power.
        self._powered_off: set[str] = set()

    def link(self, source: str, target: str) -> Link:
        """Return the link from `source` to `target`, creating a fast one on first use."""
        return self._links.setdefault((source, target), Link(0.0002, 0.0001, 50e6))

    def links(self) -> list[tuple[tuple[str, str], Link]]:
        """Return each link with its (source, target), in order of creation."""
        return list(self._links.items())

    def block(self, source: str, target: str, blocked: bool) -> None:
        """Block or unblock traffic from `source` to `target`."""
        link = self.link(source, target)
        link.blocked = blocked
        if not blocked:
            for wire in self._wires():
                if wire.link is link:
                    wire.unblocked()

    def limit_packets(self, source: str, target: str, largest_bytes: float) -> None:
        """Lose larger packets from `source` to `target`. With infinity, the lost ones arrive."""
        link = self.link(source, target)
        link.largest_bytes = largest_bytes
        if largest_bytes == inf:
            for wire in self._wires():
                if wire.link is link and not wire.silent:
                    wire.retransmit()

    def reject(self, source: str, target: str, rejects: bool) -> None:
        """Reset and refuse the connections that `source` dials to `target`, or stop doing so."""
        self.link(source, target).rejects = rejects
        for connection in self.dialled(source, target) if rejects else ():
            connection.sever(self.random)

    def dialled(self, source: str, target: str) -> list[Connection]:
        """Return the open connections that `source` has dialled to `target`, oldest first."""
        return [one for one in self.connections(source) if one.ends == (source, target)]

    def connections(self, machine: str) -> list[Connection]:
        """Return a host's open connections, oldest first."""
        self._connections = [one for one in self._connections if not one.over]
        return [one for one in self._connections if machine in one.ends]

    def process_ended(self, machine: str) -> None:
        """Close a dead process's ports and reset its connections, as the OS would."""
        self._close_ports(machine)
        for connection in self.connections(machine):
            connection.desert(machine)
            connection.sever(self.random)

    def power_lost(self, machine: str) -> None:
        """Take a host offline silently. Peers notice only by timeout or when it returns."""
        self._close_ports(machine)
        self._powered_off.add(machine)
        for connection in self.connections(machine):
            connection.desert(machine)

    def power_back(self, machine: str) -> None:
        """Bring a host back online and reset its old connections."""
        self._powered_off.discard(machine)
        for connection in self.connections(machine):
            connection.sever(self.random)

    def broke(self, wire: Wire, last: bytes) -> None:
        """Break the connection of `wire` after delivering `last`."""
        self.on_broken()
        wire.put_last(last)
        for connection in self._connections:
            if wire in connection.wires:
                for one in connection.wires:
                    one.sever(BUFFER_BYTES)

    def interface(self, machine: str) -> Interface:
        """Return the network interface for a node on this host."""
        return Interface(self, machine)

    def listen(self, machine: str, port: int) -> MemoryListener:
        """Open a listener on a host's port."""
        listener = self._listeners[machine, port] = MemoryListener()
        return listener

    async def dial(self, source: str, target: str, port: int) -> MemoryStream:
        """Connect to a port. This hangs if a link is blocked or the target has no power.

        Raises:
            ConnectionRefusedError: the port has no listener, or a firewall rejects the connection.
        """
        there = self.link(source, target)
        back = self.link(target, source)
        await trio.sleep(there.latency_s + back.latency_s)
        if there.blocked or back.blocked or target in self._powered_off:
            await trio.sleep_forever()
        listener = self._listeners.get((target, port))
        if listener is None or there.rejects:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        connection = Connection(self, source, target)
        self._connections.append(connection)
        try:
            await listener.queue.send(MemoryStream(connection.there, connection.back))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused") from None
        return MemoryStream(connection.back, connection.there)

    def _close_ports(self, machine: str) -> None:
        for place in [place for place in self._listeners if place[0] == machine]:
            del self._listeners[place]

    def _wires(self) -> list[Wire]:
        return [wire for connection in self._connections for wire in connection.wires]


@final
class Interface:
    """Implements the node's `Network`."""

    def __init__(self, network: Network, machine: str) -> None:
        self._network = network
        self._machine = machine

    async def listen(self, host: str, port: int) -> Listeners:
        assert (host, port) != ("", 0)
        await trio.lowlevel.checkpoint()
        return [self._network.listen(self._machine, port)]

    async def resolve(self, _host: str) -> list[str]:
        """Return the address of the only named host, which is a webhook's endpoint."""
        await trio.lowlevel.checkpoint()
        return [ADDRESS]

    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        return await self._network.dial(self._machine, host, port)
