"""Proxies between the nodes of a local cluster that can block traffic in either direction.

Each node advertises its proxy's address. The first frame of a connection names the sender in plain
text, so the proxy knows both ends. Blocked data is held silently rather than dropped, as with TCP.
"""

import ssl
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
import trio

from chronosdb.common.tls import client_context, server_context
from chronosdb.node.peers.frames import BadFrame, FrameReader
from chronosdb.node.peers.handshake import Hello
from chronosdb.node.peers.streams import read_frame

_READ_BYTES: Final = 256 * 1024
_HELLO = msgspec.msgpack.Decoder(Hello)


class Cables:
    """The peer proxies and the set of blocked links."""

    def __init__(self) -> None:
        self._cut: set[tuple[str, str]] = set()
        self._changed = trio.Event()
        self._tls: tuple[ssl.SSLContext, ssl.SSLContext] | None = None

    def use_tls(self, ca: str, cert: str, key: str) -> None:
        """Decrypt and re-encrypt connections with the nodes' certificate, to read the sender."""
        self._tls = server_context(ca, cert, key), client_context(ca)

    def cut(self, sender: str, receiver: str) -> None:
        """Block traffic from `sender` to `receiver`."""
        self._cut.add((sender, receiver))

    def mend(self) -> None:
        """Unblock all links and release the held data."""
        self._cut.clear()
        self._changed.set()
        self._changed = trio.Event()

    async def passage(self, sender: str, receiver: str) -> None:
        """Wait until the link from `sender` to `receiver` is open."""
        while (sender, receiver) in self._cut:
            await self._changed.wait()

    async def forward(
        self,
        node: str,
        listen: int,
        port: int,
        task_status: trio.TaskStatus[list[trio.SocketListener]],
    ) -> None:
        """Proxy connections from port `listen` to the node's `port`, until cancelled."""
        carry = partial(self._carry, node, port)
        await trio.serve_tcp(carry, listen, host="127.0.0.1", task_status=task_status)

    async def _carry(self, node: str, port: int, dialler: trio.abc.Stream) -> None:
        if self._tls:
            dialler = trio.SSLStream(dialler, self._tls[0], server_side=True)
        reader = FrameReader()
        with suppress(OSError, trio.BrokenResourceError, BadFrame, msgspec.MsgspecError):
            first = await read_frame(dialler, reader)
            sender = _HELLO.decode(first).sender
            await self.passage(sender, node)
            async with await trio.open_tcp_stream("127.0.0.1", port) as tcp:
                acceptor: trio.abc.Stream = tcp
                if self._tls:
                    acceptor = trio.SSLStream(tcp, self._tls[1], server_hostname="127.0.0.1")
                await acceptor.send_all(len(first).to_bytes(4, "big") + first)
                async with trio.open_nursery() as both:
                    scope = both.cancel_scope
                    both.start_soon(self._pump, (sender, dialler), (node, acceptor), scope)
                    both.start_soon(self._pump, (node, acceptor), (sender, dialler), scope)

    async def _pump(
        self,
        source: tuple[str, trio.abc.Stream],
        target: tuple[str, trio.abc.Stream],
        scope: trio.CancelScope,
    ) -> None:
        """Copy one direction of a connection, and close both once its EOF can be delivered."""
        (sender, from_stream) = source
        (receiver, to_stream) = target
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while data := await from_stream.receive_some(_READ_BYTES):
                await self.passage(sender, receiver)
                await to_stream.send_all(data)
        await self.passage(sender, receiver)
        scope.cancel()
