"""The outbound connection to one peer, with automatic reconnection.

Each direction has its own connection, on which the dialler sends. Both nodes may therefore dial at
any time without coordination; the newest connection replaces older ones.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

import trio

from chronosdb.node.peers.frames import BadFrame, Channel, FrameReader, Opener, Sealer, framed
from chronosdb.node.peers.handshake import (
    PROTOCOL,
    TUNNEL_PROTOCOL,
    Keys,
    LocalNode,
    OutboundHandshake,
    Refusal,
    Refused,
)
from chronosdb.node.peers.membership import PeerList
from chronosdb.node.peers.send_queue import SendQueue
from chronosdb.node.peers.streams import nonce, read_frame
from chronosdb.node.peers.tunnel import Tunnel
from chronosdb.node.runtime.addresses import split_address
from chronosdb.node.runtime.backoff import Backoff
from chronosdb.node.runtime.environment import Network
from chronosdb.node.runtime.streams import Dial, Stream
from chronosdb.node.runtime.ticks import next_tick_s, wait_until
from chronosdb.wire.errors import Conflict, ConnectionLost

logger = logging.getLogger(__name__)

_DIAL_S: Final = 3.0
_HANDSHAKE_S: Final = 3.0
#: The ping interval and timeout. TCP alone is slow to detect a dead host or a healed network.
_PING_S: Final = 1.0
_PING_TIMEOUT_S: Final = 3.5
_BACKOFF_MIN_S: Final = 0.05
_BACKOFF_MAX_S: Final = 1.0
#: Within this time, a peer that finds a port closed dials it at least twice.
REDIAL_S: Final = 2 * _BACKOFF_MAX_S
#: A connection that lasted this long resets the reconnect backoff.
_STABLE_S: Final = 2.0
#: The tunnels that are opened at once. A listener drops handshakes if it has too many, even links'.
_OPENING_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class LinkContext:
    """The dependencies and callbacks shared by a node's outbound peer connections."""

    me: LocalNode
    #: Peer addresses given at startup, which may be newer than the stored ones.
    configured_addresses: Mapping[str, str]
    validator: PeerList
    network: Network
    random: Callable[[], float]
    random_bytes: Callable[[int], bytes]
    on_up: Callable[[str], None]
    on_down: Callable[[str], None]
    on_refused: Callable[[str, Refused], None]


class Link:
    """Maintains the outbound connection to one peer."""

    def __init__(self, context: LinkContext, peer: str, address: str) -> None:
        self._context = context
        self._peer = peer
        self.address = address
        #: Candidate addresses; the first is dialled next.
        self._addresses = deque(
            dict.fromkeys((address, context.configured_addresses.get(peer, address)))
        )
        #: Whether the last attempt completed a handshake.
        self._found = False
        #: None while disconnected; frames are then dropped.
        self._outgoing: SendQueue | None = None
        self._problem = ""
        #: The secret that the peer accepted last.
        self._secret = context.me.secret
        #: Leads to where the peer has answered, whatever its name resolves to now.
        self._redial: Dial | None = None
        self._opening = trio.Semaphore(_OPENING_MAX)

    @property
    def is_up(self) -> bool:
        """Whether the link is connected."""
        return self._outgoing is not None

    @property
    def has_capacity(self) -> bool:
        """Whether the send queue can take a large frame."""
        return self._outgoing is not None and self._outgoing.has_capacity

    def send(self, channel: int, body: bytes) -> bool:
        """Queue a frame; return False if it is dropped."""
        return self._outgoing is not None and self._outgoing.add(channel, body)

    async def run(self) -> None:
        """Connect, send queued frames and reconnect, until cancelled."""
        backoff = Backoff(_BACKOFF_MIN_S, _BACKOFF_MAX_S)
        while True:
            began_s = trio.current_time()
            self._found = False
            problem = await self._connect()
            if self._addresses[0] == self.address:
                self._report(problem)
            if not self._found:
                self._addresses.rotate()
            if trio.current_time() - began_s > _STABLE_S:
                backoff.reset()
            await trio.sleep(backoff.next_s() * (0.5 + self._context.random() / 2))

    async def open_tunnel(self) -> Tunnel:
        """Open a further connection to the peer, for one relayed client.

        Raises:
            Conflict: the peer is too old for that.
            ConnectionLost: the attempt failed.
        """
        try:
            with trio.fail_after(_DIAL_S):
                async with self._opening:
                    return await self._open_tunnel()
        except (OSError, BadFrame, Refused, trio.TooSlowError, trio.BrokenResourceError) as error:
            if isinstance(error, Refused) and error.refusal is Refusal.PROTOCOL:
                raise Conflict(f"node {self._peer} is too old for relayed clients") from None
            why = str(error) or "it did not answer"
        raise ConnectionLost(
            f"node {self._context.me.node_id} cannot connect to node {self._peer}: {why}"
        )

    async def _open_tunnel(self) -> Tunnel:
        stream = await (self._redial or self._dial)()
        assert isinstance(stream, Stream)
        reader = FrameReader()
        try:
            keys = await self._handshake(stream, reader, self._secret, TUNNEL_PROTOCOL)
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        return Tunnel(self._peer, stream, reader, (keys.dialler, keys.acceptor), lambda: self.is_up)

    async def _dial(self) -> trio.abc.HalfCloseableStream:
        return await self._context.network.open_stream(*split_address(self._addresses[0]))

    async def _connect(self) -> str:
        """Run one connection and return the reason why it ended.

        A peer that refuses the cluster secret may not have been given it yet, so the previous
        secret is tried at once.
        """
        problem = ""
        for secret in self._context.me.secrets:
            try:
                return await self._connect_with(secret)
            except Refused as refused:
                self._context.on_refused(self._peer, refused)
                problem = f"handshake with {self._addresses[0]} refused: {refused}"
                if refused.refusal is not Refusal.SECRET:
                    break
        return problem

    async def _connect_with(self, secret: bytes) -> str:
        """Do the work of `_connect` with one secret. Raises Refused."""
        try:
            with trio.fail_after(_DIAL_S):
                stream = await self._dial()
        except trio.TooSlowError:
            return f"connecting to {self._addresses[0]} timed out"
        except OSError as error:
            return f"{self._addresses[0]} cannot be reached: {error}"
        try:
            return await self._use(stream, secret)
        finally:
            await trio.aclose_forcefully(stream)

    async def _use(self, stream: trio.abc.Stream, secret: bytes) -> str:
        reader = FrameReader()
        try:
            with trio.fail_after(_HANDSHAKE_S):
                keys = await self._handshake(stream, reader, secret)
        except BadFrame as error:
            return f"{self._addresses[0]} is not a ChronosDB peer port: {error}"
        except (trio.TooSlowError, trio.BrokenResourceError):
            return f"{self._addresses[0]} did not finish the handshake"
        self._secret = secret
        self._redial = stream.redial if isinstance(stream, Stream) else None
        return await self._serve(stream, reader, keys)

    async def _handshake(
        self, stream: trio.abc.Stream, reader: FrameReader, secret: bytes, protocol: str = PROTOCOL
    ) -> Keys:
        context = self._context
        expected = context.validator.directory_id(self._peer)
        handshake = OutboundHandshake(
            context.me,
            self._peer,
            context.validator,
            nonce(context.random_bytes),
            expected,
            secret=secret,
            protocol=protocol,
        )
        await stream.send_all(framed(handshake.hello))
        proof = handshake.prove(await read_frame(stream, reader))
        await stream.send_all(framed(proof))
        return handshake.conclude(await read_frame(stream, reader))

    async def _serve(self, stream: trio.abc.Stream, reader: FrameReader, keys: Keys) -> str:
        self._outgoing = SendQueue(stream, Sealer(keys.dialler))
        self._found = True
        self._problem = ""
        logger.info("connected to peer %s at %s", self._peer, self._addresses[0])
        self._context.on_up(self._peer)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._ping, self._outgoing)
                nursery.start_soon(self._outgoing.pump)
                nursery.start_soon(_watch, stream, reader, Opener(keys.acceptor))
        except* (trio.BrokenResourceError, trio.TooSlowError, BadFrame) as group:
            why = str(group.exceptions[0]) or "the connection broke"
        finally:
            self._outgoing = None
            self._context.on_down(self._peer)
        return f"lost the connection to {self._addresses[0]}: {why}"

    async def _ping(self, outgoing: SendQueue) -> None:
        while True:
            outgoing.add(Channel.PING, b"")
            await wait_until(next_tick_s(_PING_S))

    def _report(self, problem: str) -> None:
        """Log a connection problem, unless it repeats the previous one."""
        if problem != self._problem:
            logger.warning("no connection to peer %s: %s", self._peer, problem)
            self._problem = problem


async def _watch(stream: trio.abc.Stream, reader: FrameReader, opener: Opener) -> None:
    """Read ping responses; raise if they time out or any other frame arrives."""
    while True:
        with trio.move_on_after(_PING_TIMEOUT_S) as timeout:
            channel, body = opener.open(await read_frame(stream, reader))
            if channel != Channel.PING or body:
                raise BadFrame("unexpected frame on an outbound connection: expected only pings")
        if timeout.cancelled_caught:
            raise trio.TooSlowError("ping timed out")
