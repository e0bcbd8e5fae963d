"""An in-memory network. Buffers are bounded, so a slow reader blocks `send_all`."""

from collections.abc import Callable
from typing import final

import anyio
import anyio.abc
import trio

from chronosdb.node.runtime.environment import Listeners
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.testing.deliveries import DeliveryRecorder

#: The buffer size in each direction.
BUFFER_BYTES = 64 * 1024


class Pipe:
    """One direction of a connection, without latency."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._changed = trio.Event()
        #: The sender will send no more.
        self.ended = False
        #: The receiver will read no more.
        self.broken = False
        #: The sender has called `limit_packets`.
        self.has_small_packets = False

    def send_now(self, data: bytes | memoryview) -> int:
        """Buffer as much of `data` as fits, and return the number of bytes accepted."""
        if self.ended or self.broken:
            return 0
        taken = data[: BUFFER_BYTES - len(self._data)]
        self._data += taken
        self.notify()
        return len(taken)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()
        rest = memoryview(data)
        while rest:
            if self.ended:
                raise trio.ClosedResourceError
            if self.broken:
                raise trio.BrokenResourceError
            free = BUFFER_BYTES - len(self._data)
            if not free:
                await self._changed.wait()
                continue
            self._data += rest[:free]
            rest = rest[free:]
            self.notify()

    async def receive_some(self, max_bytes: int | None) -> bytes:
        await trio.lowlevel.checkpoint()
        while not self._data and not self.ended:
            if self.broken:
                raise trio.ClosedResourceError
            await self._changed.wait()
        taken = bytes(self._data[:max_bytes])
        del self._data[: len(taken)]
        self.notify()
        return taken

    def has_input(self) -> bool:
        return bool(self._data) or self.ended

    def end(self) -> None:
        self.ended = True
        self.notify()

    def break_off(self) -> None:
        self.broken = True
        self.notify()

    def notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


@final
class MemoryStream(Stream):
    """One end of a connection."""

    def __init__(self, incoming: Pipe, outgoing: Pipe) -> None:
        self._incoming = incoming
        self._outgoing = outgoing
        #: A hook that sees sent bytes before the peer does.
        self.overheard: Callable[[bytes], None] | None = None

    def send_now(self, data: bytes | memoryview) -> int:
        sent = self._outgoing.send_now(data)
        if self.overheard is not None:
            self.overheard(bytes(data[:sent]))
        return sent

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        if self.overheard is not None:
            self.overheard(bytes(data))
        await self._outgoing.send_all(data)

    def has_input(self) -> bool:
        return self._incoming.has_input()

    def limit_packets(self) -> None:
        self._outgoing.has_small_packets = True

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    async def send_eof(self) -> None:
        await trio.lowlevel.checkpoint()
        self._outgoing.end()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        return await self._incoming.receive_some(max_bytes)

    async def aclose(self) -> None:
        self._outgoing.end()
        self._incoming.break_off()
        await trio.lowlevel.checkpoint()


def stream_pair() -> tuple[MemoryStream, MemoryStream]:
    """Create the two ends of a connection."""
    there = Pipe()
    back = Pipe()
    return MemoryStream(back, there), MemoryStream(there, back)


@final
class MemoryListener(trio.abc.Listener[Stream]):
    """An in-memory listening socket."""

    def __init__(self) -> None:
        self.queue, self._arrivals = trio.open_memory_channel[Stream](64)

    async def accept(self) -> Stream:
        try:
            return await self._arrivals.receive()
        except trio.EndOfChannel:
            raise trio.ClosedResourceError from None

    async def aclose(self) -> None:
        self._arrivals.close()
        await trio.lowlevel.checkpoint()


@final
class MemoryNetwork:
    """An in-memory network with a single host."""

    def __init__(self) -> None:
        #: If set, creates a delivery recorder for each new connection.
        self.make_recorder: Callable[[], DeliveryRecorder] | None = None
        self._listeners: dict[int, MemoryListener] = {}

    async def listen(self, host: str, port: int) -> Listeners:
        assert (host, port) != ("", 0)
        await trio.lowlevel.checkpoint()
        self._listeners[port] = MemoryListener()
        return [self._listeners[port]]

    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        """Raise ConnectionRefusedError, because this network has no other hosts."""
        await trio.lowlevel.checkpoint()
        raise ConnectionRefusedError(f"there is no host {host}:{port}")

    async def resolve(self, host: str) -> list[str]:
        """Raise OSError, because this network has no names."""
        await trio.lowlevel.checkpoint()
        raise OSError(f"there is no host {host}")

    async def connect(self, port: int | None = None) -> MemoryStream:
        """Connect to a port, by default the node's first. Raises ConnectionRefusedError."""
        listener = self._listeners.get(next(iter(self._listeners), 0) if port is None else port)
        if listener is None:
            raise ConnectionRefusedError("the node is not listening")
        ours, theirs = stream_pair()
        if self.make_recorder is not None:
            recorder = self.make_recorder()
            ours.overheard = recorder.client_sent
            theirs.overheard = recorder.node_sent
        try:
            await listener.queue.send(theirs)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            raise ConnectionRefusedError("the node has stopped listening") from None
        return ours

    async def dial(self, _host: str, _port: int) -> anyio.abc.ByteStream:
        """Connect to the node, as a stream factory for the client library."""
        return AnyioStream(await self.connect())


@final
class AnyioStream(anyio.abc.ByteStream):
    """Adapts a MemoryStream to the anyio interface that the client library uses."""

    def __init__(self, stream: MemoryStream) -> None:
        self._stream = stream

    async def receive(self, max_bytes: int = 65536) -> bytes:
        try:
            data = await self._stream.receive_some(max_bytes)
        except trio.BrokenResourceError:
            raise anyio.BrokenResourceError from None
        except trio.ClosedResourceError:
            raise anyio.ClosedResourceError from None
        if not data:
            raise anyio.EndOfStream
        return data

    async def send(self, item: bytes) -> None:
        try:
            await self._stream.send_all(item)
        except trio.BrokenResourceError:
            raise anyio.BrokenResourceError from None
        except trio.ClosedResourceError:
            raise anyio.ClosedResourceError from None

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        await self._stream.aclose()
