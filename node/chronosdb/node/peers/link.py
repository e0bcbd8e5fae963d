"""The outbound connection to one peer, with automatic reconnection.

Each direction has its own connection, on which the dialler sends. Both nodes may therefore dial at
any time without coordination; the newest connection replaces older ones.

Large calls take a second, *bulk* connection, so that Raft and heartbeats neither wait behind them nor
share their retransmissions (guarantee I42). The two connections open and end together. The first
then sends only small packets, so that a node can report a path that drops large ones.

A link also keeps the facts from which the controller judges nodes and paths: whether the peer's
port refuses connections, and whether large packets get through.
"""

import logging
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from math import inf
from typing import Final

import trio

from chronosdb.node.peers.frames import BadFrame, Channel, FrameReader, Opener, Sealer, framed
from chronosdb.node.peers.handshake import (
    BULK_PROTOCOL,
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
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Network
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.network.streams import Dial, Stream
from chronosdb.wire.errors import ConnectionLost

logger = logging.getLogger(__name__)

_DIAL_S: Final = 3.0
_HANDSHAKE_S: Final = 3.0
#: The ping interval and timeout. TCP alone is slow to detect a dead host or a healed network.
_PING_S: Final = 1.0
PING_TIMEOUT_S: Final = 3.5
#: Those of an idle bulk connection. While it carries calls, it is pinged more often.
_BULK_PING_S: Final = 3.0
_BULK_PING_TIMEOUT_S: Final = 10.5
_BUSY_PING_S: Final = 0.25
#: A bulk connection is *stuck* if a ping gets no answer for this long, while the first connection's
#: pings do. A peer also answers while a frame is still arriving, so a slow link is not stuck.
_STUCK_S: Final = 2.0
#: Its first ping is a *probe*, which fills whole packets even with jumbo frames.
_PROBE: Final = bytes(10 * 1024)
_PROBE_S: Final = 1.0
#: Both limits grow by this many round trips, because a full link can starve one connection.
_ROUND_TRIPS: Final = 8
#: After a stall of this process, answers may be waiting to be read.
_RECHECK_S: Final = 0.05
#: A larger call takes the bulk connection.
SMALL_CALL_BYTES: Final = 4096
#: Short, so that a crashed peer's port is soon found closed.
_BACKOFF_MIN_S: Final = 0.005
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
    #: Called when `Link.is_port_closed` or `Link.drops_large_packets` has changed.
    on_finding: Callable[[], None]


class _Connection:
    """A connection after its handshake."""

    def __init__(
        self, name: str, stream: trio.abc.HalfCloseableStream, reader: FrameReader, keys: Keys
    ) -> None:
        self._name = name
        self.stream = stream
        self._reader = reader
        self._opener = Opener(keys.acceptor)
        self.outgoing = SendQueue(stream, Sealer(keys.dialler))
        #: When the first ping was sent that no answer has followed.
        self.asked_s = inf
        #: When the last answer came, and how long answers have lately taken.
        self.answered_s = -inf
        self.round_trip_s = 0.0

    def ping(self, padding: bytes = b"") -> None:
        """Ask the peer for a sign of life."""
        self.asked_s = min(self.asked_s, trio.current_time())
        self.outgoing.add(Channel.PING, padding)

    async def watch(self, timeout_s: float, on_answer: Callable[[], None]) -> None:
        """Read the answers to pings; raise if they time out or any other frame arrives."""
        while True:
            with trio.move_on_after(timeout_s) as timeout:
                channel, body = self._opener.open(await read_frame(self.stream, self._reader))
                if channel != Channel.PING or body:
                    raise BadFrame(
                        "unexpected frame on an outbound connection: expected only pings"
                    )
            if timeout.cancelled_caught:
                raise trio.TooSlowError(f"ping timed out on the {self._name}")
            self.answered_s = trio.current_time()
            self.round_trip_s = max(self.answered_s - self.asked_s, self.round_trip_s * 0.75)
            self.asked_s = inf
            on_answer()


class _NotOpened(Exception):
    """A connection could not be opened. The text says why."""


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
        #: The addresses at which no attempt has ended yet.
        self.untried = set(self._addresses)
        #: Whether the last attempt completed a handshake.
        self._found = False
        #: Set if the peer has connected to this node since that attempt began.
        self._has_called = trio.Event()
        #: None while disconnected; frames are then dropped.
        self._outgoing: SendQueue | None = None
        #: The same queue, if there is no bulk connection.
        self._bulk: SendQueue | None = None
        self._problem = ""
        #: Set by each call on the bulk connection.
        self._has_sent_bulk = Signal()
        #: Whether there was such a call since the first connection opened.
        self._is_bulk_used = False
        self.created_s = trio.current_time()
        #: When the peer last answered a ping.
        self.answered_s = -inf
        #: Whether the last attempt to connect was refused by the peer's port, which had been open.
        self.is_port_closed = False
        #: Whether the last probe was lost, although small pings got through.
        self.drops_large_packets = False
        #: The secret that the peer accepted last.
        self._secret = context.me.secret
        #: Leads to where the peer has answered, whatever its name resolves to now.
        self._redial: Dial | None = None
        self._opening = trio.Semaphore(_OPENING_MAX)

    @property
    def is_up(self) -> bool:
        """Whether the link is connected."""
        return self._outgoing is not None

    def has_capacity(self, channel: int) -> bool:
        """Tell whether the queues that a channel uses can take a large frame."""
        if self._outgoing is None or self._bulk is None:
            return False
        return self._outgoing.has_capacity and (self._bulk.has_capacity or channel != Channel.CALLS)

    def send(self, channel: int, body: bytes) -> bool:
        """Queue a frame; return False if it is dropped."""
        queue = self._outgoing
        if len(body) > SMALL_CALL_BYTES and channel == Channel.CALLS:
            queue = self._bulk
            self._is_bulk_used = True
            self._has_sent_bulk.set()
        return queue is not None and queue.add(channel, body)

    async def run(self) -> None:
        """Connect, send queued frames and reconnect, until cancelled."""
        # Failed attempts back off apart from short connections, or an old outage would delay the
        # news of a crash.
        failures = Backoff(_BACKOFF_MIN_S, _BACKOFF_MAX_S)
        losses = Backoff(_BACKOFF_MIN_S, _BACKOFF_MAX_S)
        while True:
            began_s = trio.current_time()
            self._found = False
            self._has_called = trio.Event()
            problem = await self._connect()
            self.untried.discard(self._addresses[0])
            if self._addresses[0] == self.address:
                self._report(problem)
            share = 0.5 + self._context.random() / 2
            if self._found:  # Two peers whose connections keep breaking must not hurry each other.
                failures.reset()
                if trio.current_time() - began_s > _STABLE_S:
                    losses.reset()
                await trio.sleep(losses.next_s() * share)
            else:
                self._addresses.rotate()
                with trio.move_on_after(failures.next_s() * share):
                    await self._has_called.wait()

    def note_inbound(self) -> None:
        """Dial again without a pause, because the peer has connected and so is back."""
        self._has_called.set()

    async def open_tunnel(self) -> Tunnel:
        """Open a further connection to the peer, for one relayed client.

        Raises:
            ConnectionLost: the attempt failed.
        """
        try:
            with trio.fail_after(_DIAL_S):
                async with self._opening:
                    return await self._open_tunnel()
        except (OSError, BadFrame, Refused, trio.TooSlowError, trio.BrokenResourceError) as error:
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
        async with AsyncExitStack() as streams:
            try:
                main = await self._open(streams, self._dial, secret, PROTOCOL)
            except _NotOpened as problem:
                return str(problem)
            self._redial = main.stream.redial if isinstance(main.stream, Stream) else None
            bulk = await self._open_bulk(streams, secret)
            self._secret = secret
            return await self._serve(main, bulk)

    async def _open_bulk(self, streams: AsyncExitStack, secret: bytes) -> _Connection | None:
        """Open the bulk connection, unless the network allows only one."""
        try:
            return await self._open(streams, self._redial or self._dial, secret, BULK_PROTOCOL)
        except _NotOpened as problem:
            logger.warning(
                "no second connection to peer %s, so large messages can delay heartbeats: %s",
                self._peer,
                problem,
            )
            return None

    async def _open(
        self, streams: AsyncExitStack, dial: Dial, secret: bytes, protocol: str
    ) -> _Connection:
        """Open a connection that `streams` will close. Raises Refused or `_NotOpened`."""
        address = self._addresses[0]
        is_refused = False
        try:
            with trio.fail_after(_DIAL_S):
                stream = await dial()
        except trio.TooSlowError:
            raise _NotOpened(f"connecting to {address} timed out") from None
        except OSError as error:
            is_refused = isinstance(error, ConnectionRefusedError) and self.answered_s > -inf
            raise _NotOpened(f"{address} cannot be reached: {error}") from None
        finally:
            if protocol == PROTOCOL and is_refused != self.is_port_closed:
                self.is_port_closed = is_refused
                self._context.on_finding()
        streams.push_async_callback(trio.aclose_forcefully, stream)
        reader = FrameReader()
        try:
            with trio.fail_after(_HANDSHAKE_S):
                keys = await self._handshake(stream, reader, secret, protocol)
        except BadFrame as error:
            raise _NotOpened(f"{address} is not a ChronosDB peer port: {error}") from None
        except trio.TooSlowError, trio.BrokenResourceError:
            raise _NotOpened(f"{address} did not finish the handshake") from None
        name = "first connection" if protocol == PROTOCOL else "connection for large messages"
        return _Connection(name, stream, reader, keys)

    async def _handshake(
        self, stream: trio.abc.Stream, reader: FrameReader, secret: bytes, protocol: str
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

    async def _serve(self, main: _Connection, bulk: _Connection | None) -> str:
        self._found = True
        self._problem = ""
        logger.info("connected to peer %s at %s", self._peer, self._addresses[0])
        try:
            async with trio.open_nursery() as nursery:
                self._outgoing = self._bulk = main.outgoing
                nursery.start_soon(_keep_pinging, main)
                nursery.start_soon(main.outgoing.pump)
                nursery.start_soon(main.watch, PING_TIMEOUT_S, self._answered)
                if bulk is None:
                    self._note_probe(is_lost=False)
                else:
                    if isinstance(main.stream, Stream):
                        main.stream.limit_packets()
                    self._bulk = bulk.outgoing
                    self._is_bulk_used = False
                    bulk.ping(_PROBE)
                    nursery.start_soon(self._keep_bulk, main, bulk)
                self._context.on_up(self._peer)
        except* (trio.BrokenResourceError, trio.TooSlowError, BadFrame) as group:
            why = str(group.exceptions[0]) or "the connection broke"
        finally:
            self._outgoing = self._bulk = None
            self._context.on_down(self._peer)
        return f"lost the connection to {self._addresses[0]}: {why}"

    async def _keep_bulk(self, main: _Connection, bulk: _Connection) -> None:
        """Serve the bulk connection, and raise when it fails.

        One that has carried only a lost probe is replaced instead, so that small calls go on.
        """
        async with AsyncExitStack() as streams:
            while True:
                again_s = trio.current_time() + _BACKOFF_MAX_S
                await self._serve_bulk(main, bulk)
                await trio.aclose_forcefully(bulk.stream)
                await streams.aclose()
                await trio.sleep_until(again_s)
                try:
                    dial = self._redial or self._dial
                    bulk = await self._open(streams, dial, self._secret, BULK_PROTOCOL)
                except (_NotOpened, Refused) as problem:
                    raise trio.BrokenResourceError(str(problem)) from None
                if self._is_bulk_used:
                    raise trio.BrokenResourceError("a large message was lost")
                self._bulk = bulk.outgoing
                bulk.ping(_PROBE)

    async def _serve_bulk(self, main: _Connection, bulk: _Connection) -> None:
        """Return when a bulk connection ends whose probe was lost. Raise for any other end."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._check_bulk, main, bulk)
                nursery.start_soon(bulk.outgoing.pump)
                nursery.start_soon(bulk.watch, _BULK_PING_TIMEOUT_S, self._bulk_answered)
        except* (trio.BrokenResourceError, trio.TooSlowError) as group:
            if not self.drops_large_packets or self._is_bulk_used:
                raise group.exceptions[0] from None

    async def _check_bulk(self, main: _Connection, bulk: _Connection) -> None:
        """Ping the bulk connection after its calls, and raise if it gets stuck.

        If even its probe is stuck, another connection would be too, so only its timeout ends it.
        """
        while True:
            await wait_until(next_tick_s(_BUSY_PING_S))
            is_probe = bulk.answered_s == -inf
            if await _is_stuck(bulk, main, _PROBE_S if is_probe else _STUCK_S):
                if not is_probe:
                    raise trio.TooSlowError(
                        "the connection for large messages is silent, while the first one works"
                    )
                self._note_probe(is_lost=True)
            if bulk.outgoing.is_slow and isinstance(bulk.stream, Stream):
                bulk.stream.limit_bursts()
            if bulk.asked_s == inf:
                await wait_until(next_tick_s(_BULK_PING_S), self._has_sent_bulk)
                bulk.ping()
            else:
                main.ping()  # For the comparison.

    def _note_probe(self, *, is_lost: bool) -> None:
        if is_lost == self.drops_large_packets:
            return
        if is_lost:
            logger.warning(
                "large packets do not reach peer %s, although small ones do; check the MTU of the"
                " network, and that it passes ICMP",
                self._peer,
            )
        self.drops_large_packets = is_lost
        self._context.on_finding()

    def _answered(self) -> None:
        self.answered_s = trio.current_time()

    def _bulk_answered(self) -> None:
        self._answered()
        self._note_probe(is_lost=False)

    def _report(self, problem: str) -> None:
        """Log a connection problem, unless it repeats the previous one."""
        if problem != self._problem:
            logger.warning("no connection to peer %s: %s", self._peer, problem)
            self._problem = problem


async def _keep_pinging(connection: _Connection) -> None:
    while True:
        connection.ping()
        await wait_until(next_tick_s(_PING_S))


async def _is_stuck(bulk: _Connection, main: _Connection, limit_s: float) -> bool:
    """Tell whether `bulk` has owed an answer for too long, during which `main` gave answers."""
    if main.answered_s - bulk.asked_s + _BUSY_PING_S < limit_s + _ROUND_TRIPS * main.round_trip_s:
        return False
    await trio.sleep(_RECHECK_S)
    return bulk.asked_s < main.answered_s
