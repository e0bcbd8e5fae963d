"""A peer connection that carries the bytes of one relayed client; see node/PEERS.md."""

from collections.abc import Callable
from operator import call
from typing import Final, final, override

import msgspec
import trio

from chronosdb.node.peers.frames import BadFrame, Channel, FrameReader, Opener, Sealer
from chronosdb.node.runtime.loop.poller import Defer
from chronosdb.node.runtime.network.streams import Receiver, RelayStream, Stream
from chronosdb.wire.unreadable import UNREADABLE


class _Client(msgspec.Struct, frozen=True, array_like=True):
    """What only the entry node can know about a client."""

    host: str = ""
    certificate_name: str | None = None
    host_answers: bool | None = None


_CLIENT: Final = msgspec.msgpack.Decoder(_Client)


@final
class Tunnel(RelayStream):
    """One end of a tunnel to the node `peer`. The target's end stands for the client's connection."""

    def __init__(
        self,
        peer: str,
        transport: Stream,
        reader: FrameReader,
        keys: tuple[bytes, bytes],
        is_linked: Callable[[], bool] = lambda: True,
    ) -> None:
        """Take over an authenticated connection, with the keys for sending and for receiving."""
        reader.trust()
        self._peer = peer
        self._transport = transport
        self._reader = reader
        self._sealer = Sealer(keys[0])
        self._opener = Opener(keys[1])
        self._is_linked = is_linked
        self._client = _Client()
        self._has_client_left = False
        self._sending = trio.Lock()
        #: The rest of a frame that `send_now` has begun, and the length of that frame's data.
        self._unsent = b""
        self._sealed_bytes = 0
        #: What `receive_some` had no room for.
        self._unread = b""

    @override
    async def describe(self, client: Stream) -> None:
        if self._unsent or self._sending.locked():
            return
        state = _Client(client.remote_host(), client.certificate_name(), client.host_answers())
        async with self._sending:
            body = msgspec.msgpack.encode(state)
            await self._transport.send_all(self._sealer.seal(Channel.CLIENT, body))

    @override
    def is_linked(self) -> bool:
        return self._is_linked()

    @override
    def relayed_by(self) -> str:
        return self._peer

    @override
    def has_lost_relay(self) -> bool:
        return not self._has_client_left

    @override
    def remote_host(self) -> str:
        return self._client.host

    @override
    def certificate_name(self) -> str | None:
        return self._client.certificate_name

    @override
    def host_answers(self) -> bool | None:
        return False if self._transport.host_answers() is False else self._client.host_answers

    @override
    def uses_reserved_descriptor(self) -> bool:
        return self._transport.uses_reserved_descriptor()

    @override
    def discard_unsent_on_close(self) -> None:
        self._transport.discard_unsent_on_close()

    @override
    def send_now(self, data: bytes | memoryview) -> int:
        if self._unsent or self._sending.locked():
            return 0
        frame = self._sealer.seal(Channel.RELAYED, data)
        self._unsent = frame[self._transport.send_now(frame) :]
        self._sealed_bytes = len(data) if self._unsent else 0
        return len(data) - self._sealed_bytes

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        async with self._sending:
            frames, self._unsent = self._unsent, b""
            if rest := memoryview(data)[self._sealed_bytes :]:
                frames += self._sealer.seal(Channel.RELAYED, rest)
            self._sealed_bytes = 0
            await self._transport.send_all(frames)

    @override
    async def receive_while(self, receiver: Receiver, defer: Defer = call) -> bool:
        def received(data: bytes | bytearray | memoryview) -> bool:
            self._reader.receive(data)
            while (frame := self._reader.next_frame()) is not None:
                if (body := self._open(frame)) and not receiver(body):
                    return False
            return True

        assert not self._unread, "receive_some has left data"
        try:
            return not received(b"") or await self._transport.receive_while(received, defer)
        except BadFrame as error:
            raise trio.BrokenResourceError(str(error)) from None

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        def keep(data: bytes | bytearray | memoryview) -> bool:
            self._unread = bytes(data)
            return False

        if not self._unread:
            await self.receive_while(keep)
        data = self._unread[:max_bytes]
        self._unread = self._unread[len(data) :]
        return data

    @override
    async def send_eof(self) -> None:
        """Tell the target that the client has closed. A bare end means that this node is gone."""
        async with self._sending:
            await self._transport.send_all(self._sealer.seal(Channel.CLIENT, b""))
            await self._transport.send_eof()

    @override
    async def wait_send_all_might_not_block(self) -> None:
        await self._transport.wait_send_all_might_not_block()

    @override
    async def aclose(self) -> None:
        await self._transport.aclose()

    def _open(self, frame: bytes) -> bytes:
        """Verify a frame, and return the relayed bytes in it, if any."""
        channel, body = self._opener.open(frame)
        if channel == Channel.RELAYED:
            return body
        if channel != Channel.CLIENT:
            raise BadFrame(f"a relayed connection has a frame on channel {channel}")
        if not body:
            self._has_client_left = True
            return b""
        try:
            self._client = _CLIENT.decode(body)
        except UNREADABLE as error:
            raise BadFrame(f"malformed description of a relayed client: {error}") from None
        return b""
