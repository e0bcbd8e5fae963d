"""Several hosts in memory, with connections that can be cut, silenced or reset."""

import errno
from math import inf
from typing import final

import trio

from chronosdb.node.runtime.environment import Listeners
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.testing.network import MemoryListener, MemoryStream, Pipe

#: The packet size of a bandwidth-limited connection.
_PACKET_BYTES = 16 * 1024


class MemoryHosts:
    """An in-memory network. As in TCP, data sent over a cut link is delayed, not lost."""

    def __init__(self) -> None:
        self.listeners: dict[tuple[str, int], MemoryListener] = {}
        #: Bandwidth per connection and direction; None means unlimited.
        self.bytes_per_s: int | None = None
        self._cut: set[tuple[str, str]] = set()
        #: The largest write that passes, and the dials that are refused, by (sender, receiver).
        self.largest_bytes: dict[tuple[str, str], int] = {}
        self.rejected: set[tuple[str, str]] = set()
        #: The connections that either end still has open, oldest first.
        self.connections: list[Connection] = []
        self._changed = trio.Event()

    def at(self, name: str) -> Host:
        return Host(self, name)

    def cut(self, sender: str, receiver: str) -> None:
        """Block traffic from `sender` to `receiver`."""
        self._cut.add((sender, receiver))

    def isolate(self, name: str, others: list[str]) -> None:
        """Block traffic between `name` and `others` in both directions."""
        for other in others:
            self._cut |= {(name, other), (other, name)}

    def lose_large_packets(self, name: str, others: list[str], largest_bytes: int) -> None:
        """Make a connection between `name` and `others` stick at its first larger write."""
        for other in others:
            self.largest_bytes[name, other] = self.largest_bytes[other, name] = largest_bytes

    def reject(self, source: str, target: str) -> None:
        """Reset and refuse the connections that `source` dials to `target`, as a firewall does."""
        self.rejected.add((source, target))
        for connection in self.dialled(source, target):
            connection.reset()
        self._notify()

    def dialled(self, source: str, target: str) -> list[Connection]:
        """Return the connections that `source` has dialled to `target`, oldest first."""
        return [one for one in self.connections if one.ends == (source, target)]

    def close_ports(self, name: str) -> None:
        """Refuse connections to a host whose process has ended."""
        self.listeners = {at: one for at, one in self.listeners.items() if at[0] != name}

    def heal(self) -> None:
        """Restore all links. Delayed data is delivered first."""
        self._cut.clear()
        self.largest_bytes.clear()
        self.rejected.clear()
        for connection in self.connections:
            connection.is_silent = False
            connection.pass_closes()
        self._notify()

    async def changed(self) -> None:
        """Wait until links have healed or connections were reset."""
        await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def passage(self, sender: str, receiver: str) -> None:
        """Wait until the link from `sender` to `receiver` is up."""
        await trio.lowlevel.checkpoint()
        while (sender, receiver) in self._cut:
            await self._changed.wait()


@final
class Connection:
    """A connection that the first of `ends` has dialled."""

    def __init__(self, source: str, target: str) -> None:
        self.ends = (source, target)
        there = Pipe()
        back = Pipe()
        #: The incoming and the outgoing pipe of each end.
        self.pipes = ((back, there), (there, back))
        #: Whether all packets are lost until the network heals, also those that close it.
        self.is_silent = False
        self.is_reset = False
        #: The ends that have been closed.
        self.closed: set[int] = set()

    def reset(self) -> None:
        self.is_reset = True
        for pipe in self.pipes[0]:
            pipe.end()

    def pass_closes(self) -> None:
        for end in () if self.is_silent else sorted(self.closed):
            incoming, outgoing = self.pipes[end]
            outgoing.end()
            incoming.break_off()


@final
class Host:
    """The `Network` of one host."""

    def __init__(self, hosts: MemoryHosts, name: str) -> None:
        self._hosts = hosts
        self._name = name

    async def listen(self, host: str, port: int) -> Listeners:
        assert host == self._name
        await trio.lowlevel.checkpoint()
        listener = self._hosts.listeners[host, port] = MemoryListener()
        return [listener]

    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        await self._hosts.passage(self._name, host)
        await self._hosts.passage(host, self._name)
        hosts = self._hosts
        refusal = ConnectionRefusedError(errno.ECONNREFUSED, f"no listener at {host}:{port}")
        if (host, port) not in hosts.listeners or (self._name, host) in hosts.rejected:
            raise refusal
        connection = Connection(self._name, host)
        hosts.connections = [one for one in hosts.connections if len(one.closed) < 2]
        hosts.connections.append(connection)
        try:
            await hosts.listeners[host, port].queue.send(Line(hosts, connection, 1))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            hosts.connections.remove(connection)
            raise refusal from None
        return Line(hosts, connection, 0)


@final
class Line(Stream):
    """One end of a connection whose link can be cut."""

    def __init__(self, hosts: MemoryHosts, connection: Connection, end: int) -> None:
        self._stream = MemoryStream(*connection.pipes[end])
        self._hosts = hosts
        self._connection = connection
        self._end = end
        self._here = connection.ends[end]
        self._there = connection.ends[1 - end]
        self._has_small_packets = False

    def limit_packets(self) -> None:
        self._has_small_packets = True

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        try:
            await self._send(data)
        except trio.ClosedResourceError:
            if self._connection.is_reset:
                raise trio.BrokenResourceError from None
            raise

    def _is_lost(self, size: int) -> bool:
        largest_bytes = self._hosts.largest_bytes.get((self._here, self._there), inf)
        return self._connection.is_silent or (size > largest_bytes and not self._has_small_packets)

    async def _send(self, data: bytes | bytearray | memoryview) -> None:
        await self._hosts.passage(self._here, self._there)
        while self._is_lost(len(data)) and not self._connection.is_reset:
            await self._hosts.changed()
        if self._hosts.bytes_per_s is None:
            await self._stream.send_all(data)
            return
        for start in range(0, len(data), _PACKET_BYTES):
            packet = data[start : start + _PACKET_BYTES]
            await trio.sleep(len(packet) / self._hosts.bytes_per_s)
            await self._hosts.passage(self._here, self._there)
            await self._stream.send_all(packet)

    def remote_host(self) -> str:
        return self._there

    async def wait_send_all_might_not_block(self) -> None:
        await self._hosts.passage(self._here, self._there)

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self._stream.receive_some(max_bytes)

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        self._connection.closed.add(self._end)
        self._connection.pass_closes()
        await trio.lowlevel.checkpoint()
