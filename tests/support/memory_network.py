"""Several hosts in memory, with connections between them that can be cut in either direction."""

from __future__ import annotations

from typing import final

import trio

from chronosdb.node.runtime.environment import Listeners
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.testing.network import MemoryListener, stream_pair

#: The packet size of a bandwidth-limited connection.
_PACKET_BYTES = 16 * 1024


class MemoryHosts:
    """An in-memory network. As in TCP, data sent over a cut link is delayed, not lost."""

    def __init__(self) -> None:
        self.listeners: dict[tuple[str, int], MemoryListener] = {}
        #: Bandwidth per connection and direction; None means unlimited.
        self.bytes_per_s: int | None = None
        self._cut: set[tuple[str, str]] = set()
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

    def close_ports(self, name: str) -> None:
        """Refuse connections to a host whose process has ended."""
        self.listeners = {at: one for at, one in self.listeners.items() if at[0] != name}

    def heal(self) -> None:
        """Restore all links. Delayed data is delivered first."""
        self._cut.clear()
        self._changed.set()
        self._changed = trio.Event()

    async def passage(self, sender: str, receiver: str) -> None:
        """Wait until the link from `sender` to `receiver` is up."""
        await trio.lowlevel.checkpoint()
        while (sender, receiver) in self._cut:
            await self._changed.wait()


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
        if (host, port) not in self._hosts.listeners:
            raise ConnectionRefusedError(f"no listener at {host}:{port}")
        ours, theirs = stream_pair()
        try:
            listener = self._hosts.listeners[host, port]
            await listener.queue.send(Line(theirs, self._hosts, host, self._name))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            raise ConnectionRefusedError(f"listener closed at {host}:{port}") from None
        return Line(ours, self._hosts, self._name, host)


@final
class Line(Stream):
    """One end of a connection whose link can be cut."""

    def __init__(
        self, stream: trio.abc.HalfCloseableStream, hosts: MemoryHosts, here: str, there: str
    ) -> None:
        self._stream = stream
        self._hosts = hosts
        self._here = here
        self._there = there

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._hosts.passage(self._here, self._there)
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
        await self._stream.aclose()
