"""Connects the in-memory network of a node to real TCP sockets, on any operating system."""

from contextlib import suppress
from functools import partial
from typing import final

import trio

from chronosdb.node.runtime.environment import Listeners, TcpNetwork
from chronosdb.testing.network import MemoryNetwork, stream_pair


@final
class BridgedNetwork:
    """A node's `Network` whose listeners and outgoing connections are relayed to real sockets."""

    def __init__(self, memory: MemoryNetwork, nursery: trio.Nursery) -> None:
        self._memory = memory
        self._nursery = nursery
        self.resolve = TcpNetwork().resolve
        #: The real port of each address that the node listens on, in order.
        self.ports: list[int] = []

    async def listen(self, host: str, port: int) -> Listeners:
        [listener, *others] = await trio.open_tcp_listeners(port, host=host)
        self.ports.append(port := listener.socket.getsockname()[1])
        self._nursery.start_soon(
            trio.serve_listeners, partial(self._accept, port), [listener, *others]
        )
        return await self._memory.listen(host, port)

    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        ours, theirs = stream_pair()
        self._nursery.start_soon(_relay, await trio.open_tcp_stream(host, port), theirs)
        return ours

    async def _accept(self, port: int, stream: trio.SocketStream) -> None:
        with suppress(ConnectionRefusedError):  # The node is stopping.
            await _relay(stream, await self._memory.connect(port))


async def _relay(one: trio.abc.HalfCloseableStream, other: trio.abc.HalfCloseableStream) -> None:
    async def copy(
        source: trio.abc.HalfCloseableStream, target: trio.abc.HalfCloseableStream
    ) -> None:
        try:
            async for data in source:
                await target.send_all(data)
            await target.send_eof()
        except trio.BrokenResourceError, trio.ClosedResourceError:
            nursery.cancel_scope.cancel()

    async with one, other, trio.open_nursery() as nursery:
        nursery.start_soon(copy, one, other)
        nursery.start_soon(copy, other, one)
