"""Inbound peer connections.

An unauthenticated connection costs at most a task, a kilobyte and a few seconds. Their number is
limited, and the oldest is evicted first because real peers authenticate quickly. Frames then go to
their channel's handler in order, and only from each peer's newest link.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, TypeAlias

import msgspec
import trio

from chronosdb.node.peers.frames import BadFrame, Channel, FrameReader, Opener, Sealer, framed
from chronosdb.node.peers.handshake import (
    Displaced,
    InboundHandshake,
    Keys,
    LocalNode,
    PeerValidator,
    Refusal,
    Refused,
    Rejection,
)
from chronosdb.node.peers.streams import nonce, read_frame
from chronosdb.node.peers.tunnel import Tunnel
from chronosdb.node.runtime.environment import Listeners
from chronosdb.node.runtime.network.streams import Stream

logger = logging.getLogger(__name__)

_HANDSHAKE_S: Final = 5.0
_HANDSHAKES_MAX: Final = 64
#: Peers ping every few seconds, so a connection that is idle this long is dead.
_IDLE_TIMEOUT_S: Final = 10.0
#: While data arrives, send a ping this often: the peer's ping may be queued behind a large frame.
_KEEPALIVE_S: Final = 1.0
_BULK_KEEPALIVE_S: Final = 0.5

#: The response to a node that sends plaintext to a TLS port.
TLS_REQUIRED: Final = framed(
    msgspec.msgpack.encode(
        Rejection(Refusal.PROTOCOL, "that node requires TLS; set tls_cert, tls_key and tls_ca")
    )
)

#: Processes (peer, frame body). Raises BadFrame if the body is malformed.
Handler: TypeAlias = Callable[[str, bytes], None]


@dataclass(frozen=True, slots=True)
class ListenerContext:
    """The dependencies and callbacks of a peer listener."""

    me: LocalNode
    validator: PeerValidator
    random_bytes: Callable[[int], bytes]
    #: The handler of each channel.
    handlers: dict[int, Handler]
    #: Called for each new authenticated connection, and again before its first frame is delivered.
    #: The peer drops its frames until then, because it is still opening its bulk connection.
    on_connected: Callable[[str], None]
    #: Called when such a connection has ended.
    on_closed: Callable[[], None]
    #: See `InboundHandshake` and `Displaced`.
    is_alone: Callable[[], bool]
    on_displaced: Callable[[Displaced], None]


class Listener:
    """Accepts peer connections and dispatches their frames."""

    def __init__(self, context: ListenerContext) -> None:
        self._context = context
        #: Connections still in the handshake, oldest first.
        self._handshakes: dict[trio.CancelScope, None] = {}
        #: The newest connections, by peer and whether they are for large calls. Invariant: only these
        #: deliver frames.
        self._current: dict[tuple[str, bool], trio.CancelScope] = {}
        #: Serves a relayed client. While it is None, tunnels are closed at once.
        self.serve_tunnel: Callable[[Stream], Awaitable[None]] | None = None

    @property
    def connected(self) -> list[str]:
        """The peers that are connected to this node."""
        return list(dict.fromkeys(peer for peer, _ in self._current))

    async def run(self, listeners: Listeners) -> None:
        """Accept connections, until cancelled."""
        await trio.serve_listeners(self._accept, list(listeners))

    def drop(self, peer: str) -> None:
        """Close a peer's inbound connections."""
        for is_bulk in (False, True):
            self._close((peer, is_bulk))

    def _close(self, place: tuple[str, bool]) -> None:
        if (scope := self._current.pop(place, None)) is not None:
            scope.cancel()

    async def _accept(self, stream: Stream) -> None:
        try:
            await self._authenticate_and_serve(stream)
        except (BadFrame, trio.BrokenResourceError, trio.TooSlowError) as error:
            logger.info("closed a peer's connection: %s", str(error) or "it timed out")
        finally:
            await trio.aclose_forcefully(stream)

    async def _authenticate_and_serve(self, stream: Stream) -> None:
        reader = FrameReader()
        context = self._context
        handshake = InboundHandshake(
            context.me, context.validator, nonce(context.random_bytes), is_alone=context.is_alone()
        )
        keys = None
        try:
            with self._handshake_slot(), trio.fail_after(_HANDSHAKE_S):
                keys = await _handshake(stream, reader, handshake)
        except Displaced as displaced:
            context.on_displaced(displaced)
        except Refused as refused:
            logger.warning("refused peer %s: %s", handshake.peer or "unknown", refused)
        if keys is None:
            return
        if not handshake.is_tunnel:
            await self._serve((handshake.peer, handshake.is_bulk), stream, reader, keys)
        elif self.serve_tunnel is not None:
            await self.serve_tunnel(
                Tunnel(handshake.peer, stream, reader, (keys.acceptor, keys.dialler))
            )

    @contextmanager
    def _handshake_slot(self) -> Iterator[None]:
        """Track a connection during its handshake, evicting the oldest one at the limit."""
        if len(self._handshakes) >= _HANDSHAKES_MAX:
            oldest = next(iter(self._handshakes))
            del self._handshakes[oldest]
            oldest.cancel()
            logger.warning(
                "closed the oldest of %d unauthenticated peer connections", _HANDSHAKES_MAX
            )
        with trio.CancelScope() as scope:
            self._handshakes[scope] = None
            try:
                yield
            finally:
                self._handshakes.pop(scope, None)

    async def _serve(
        self, place: tuple[str, bool], stream: Stream, reader: FrameReader, keys: Keys
    ) -> None:
        peer, is_bulk = place
        reader.trust()
        self._close(place)
        self._close((peer, True))
        with trio.CancelScope() as scope:
            self._current[place] = scope
            if not is_bulk:
                self._context.on_connected(peer)
            try:
                await self._read(place, stream, reader, keys)
            except trio.TooSlowError:
                which = "connection for large messages" if is_bulk else "first connection"
                logger.info("closed the %s of peer %s, because it is silent", which, peer)
            finally:
                if self._current.get(place) is scope:
                    del self._current[place]
                    self._context.on_closed()

    async def _read(
        self, place: tuple[str, bool], stream: Stream, reader: FrameReader, keys: Keys
    ) -> None:
        peer, is_bulk = place
        keepalive_s = _BULK_KEEPALIVE_S if is_bulk else _KEEPALIVE_S
        scope = self._current[place]
        opener = Opener(keys.dialler)
        sealer = Sealer(keys.acceptor)
        handlers = self._context.handlers
        is_new = not is_bulk
        is_pinged = False
        pinged_s = trio.current_time()

        def received(data: bytes | bytearray | memoryview) -> bool:
            """Deliver the complete frames; return False if it is time to send a ping."""
            nonlocal is_new, is_pinged
            reader.receive(data)
            # A cancelled task runs until its next checkpoint: it must not deliver until then.
            while self._current.get(place) is scope and (frame := reader.next_frame()) is not None:
                channel, body = opener.open(frame)
                if is_new:
                    is_new = False
                    self._context.on_connected(peer)
                if channel == Channel.PING:
                    is_pinged = True
                elif channel in handlers:
                    handlers[channel](peer, body)
                else:
                    raise BadFrame(f"a peer sent a frame on unknown channel {channel}")
            return not is_pinged and trio.current_time() - pinged_s <= keepalive_s

        is_due = not received(b"")
        with trio.fail_after(_IDLE_TIMEOUT_S) as timeout:
            while is_due or await stream.receive_while(received):
                is_due = False
                is_pinged = False
                pinged_s = trio.current_time()
                timeout.deadline = pinged_s + _IDLE_TIMEOUT_S
                await stream.send_all(sealer.seal(Channel.PING, b""))


async def _handshake(stream: Stream, reader: FrameReader, handshake: InboundHandshake) -> Keys:
    """Run the inbound handshake. On refusal, send the reason and raise Refused."""
    try:
        challenge = handshake.challenge(await read_frame(stream, reader))
        await stream.send_all(framed(challenge))
        verdict, keys = handshake.conclude(await read_frame(stream, reader))
    except Refused as refused:
        await stream.send_all(framed(refused.answer))
        raise
    await stream.send_all(framed(verdict))
    return keys
