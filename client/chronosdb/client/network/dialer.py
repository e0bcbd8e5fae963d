"""Opening of connections, including the handshake."""

from __future__ import annotations

import math
import ssl
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import anyio
from anyio.abc import ByteStream

from chronosdb.client.network.addresses import MAX_ADDRESSES, Address
from chronosdb.client.network.connection import READ_BYTES, Connection
from chronosdb.client.network.known_addresses import KnownAddresses
from chronosdb.client.network.tls import start_tls
from chronosdb.client.runtime.errors import stream_errors, to_error
from chronosdb.client.runtime.names import Lookup, unresolved
from chronosdb.client.runtime.race import Race
from chronosdb.client.runtime.seams import Seams, StreamFactory
from chronosdb.client.runtime.wall_clock import WallClock
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, ConnectionLost, ProtocolError, TlsError
from chronosdb.wire.limits import PROTOCOL_VERSION

#: The timeout for connecting to one address, including the handshake but not the lookup.
DIAL_S: Final = 5.0
#: After waiting this long for a lookup, the other addresses get their turn.
_LOOKUP_TURN_S: Final = 1.0
#: How long the direct way to a node is tried alone: at first, and once the client has needed a relay.
#: A worker must be back within a node's `reconnect_grace` to keep its leases.
_HEAD_START_S: Final = 0.5
_SHORT_HEAD_START_S: Final = 0.05
#: The smallest acceptable frame limit: every request without payloads must fit.
MIN_FRAME_BYTES: Final = 128 * 1024


@dataclass(frozen=True, slots=True)
class Dialer:
    """A connection factory that holds the node addresses and the client's credentials."""

    known_addresses: KnownAddresses
    hello: m.Hello = field(repr=False)
    open_stream: StreamFactory
    seams: Seams
    look_up: Callable[[str], Lookup] = unresolved
    tls: ssl.SSLContext | None = None
    #: Gets the nodes' times. None if the client's clock is never corrected.
    clock: WallClock | None = None

    @property
    def head_start_s(self) -> float:
        """How long advertised addresses are tried before one that is known to work."""
        return _SHORT_HEAD_START_S if self.known_addresses.entry else _HEAD_START_S

    async def dial(self, within_s: float = math.inf, *, is_only_try: bool = False) -> Connection:
        """Connect to the first known address that completes the handshake.

        The remaining time is split between the addresses, so an unresponsive one cannot use it all.
        With `is_only_try`, a name whose earlier answer has failed is tried again with the new one.

        Raises:
            ChronosError: all addresses failed. The error is retryable unless every node rejected
                the client permanently, for example because of a wrong token.
        """
        failures: list[ChronosError] = []
        waiting = deque(self.known_addresses.in_order())
        lookups: dict[Address, Lookup] = {}
        outdated: set[Address] = set()
        ends_s = anyio.current_time() + within_s
        while waiting:
            left = len(waiting)
            share_s = (ends_s - anyio.current_time()) / left if left > 1 else DIAL_S
            address = waiting.popleft()
            lookup = lookups[address] = lookups.get(address) or self.look_up(address.host)
            try:
                with anyio.move_on_after(min(share_s, _LOOKUP_TURN_S)) as turn:
                    hosts = await _hosts(address, lookup, fresh=address in outdated)
                if turn.cancelled_caught and (is_only_try or not failures):
                    waiting.append(address)
                    continue
                if turn.cancelled_caught:  # The lookup goes on, while the others are tried again.
                    failures.append(ConnectionLost(f"the lookup of {address} is unanswered"))
                    continue
                if is_only_try and not lookup.is_done:
                    outdated.add(address)
                    waiting.append(address)
                return await self._dial_hosts(address, hosts, min(share_s, DIAL_S))
            except ChronosError as error:
                self.known_addresses.failed(address)
                failures.append(error)
        # Prefer a retryable error, since that node may recover, and then an informative one.
        raise max(failures, key=lambda error: (error.retryable, isinstance(error, TlsError)))

    async def dial_one(self, address: Address) -> Connection:
        """Connect to the node at `address`, or raise ChronosError."""
        hosts = await _hosts(address, self.look_up(address.host))
        return await self._dial_hosts(address, hosts, DIAL_S)

    async def _dial_hosts(self, address: Address, hosts: list[str], within_s: float) -> Connection:
        """Connect to a name's IP addresses concurrently, and return the first working connection.

        A connection must complete the protocol handshake, because a hung node still accepts TCP.
        """

        async def attempt(host: str) -> Connection:
            with stream_errors(f"connecting to {address}"):
                return await self._handshake(await self.open_stream(host, address.port), address)

        # A rejection by a node is more informative than a failure to connect.
        race = new_race(lambda errors: min(errors, key=lambda one: type(one) is ConnectionLost))
        with anyio.move_on_after(within_s):
            connection = await race.staggered([partial(attempt, host) for host in hosts])
            connection.dialled = address
            return connection
        raise ConnectionLost(f"{address} did not answer within {within_s:.3g} s")

    async def _handshake(self, stream: ByteStream, address: Address) -> Connection:
        """Start TLS if configured, and exchange Hello and Welcome. Close the stream on failure."""
        session = Session(Role.CLIENT)
        try:
            if self.tls is not None:
                stream = await start_tls(stream, self.tls, address)
            asked_ms = self.clock.own_ms() if self.clock else 0
            await stream.send(session.send(self.hello))
            welcome = _accepted(await _first_message(stream, session))
            if self.clock is not None:
                self.clock.compare(welcome.server_ms, asked_ms, welcome.max_clock_skew_ms)
            return Connection(stream, session, welcome, self.seams.now_ms, self.clock)
        except BaseException:
            await anyio.aclose_forcefully(stream)
            raise


def new_race(
    explain: Callable[[list[ChronosError]], ChronosError],
) -> Race[Connection, ChronosError]:
    """Prepare a race between ways to connect to a node."""

    async def discard(connection: Connection) -> None:
        await connection.discard(ConnectionLost("another connection was opened first"))

    return Race(ChronosError, discard, explain)


async def _hosts(address: Address, lookup: Lookup, *, fresh: bool = False) -> list[str]:
    with stream_errors(f"connecting to {address}"):
        return (await lookup.addresses(fresh=fresh))[:MAX_ADDRESSES]


async def _first_message(stream: ByteStream, session: Session) -> object:
    try:
        while (message := session.next_message()) is None:
            session.receive_data(await stream.receive(READ_BYTES))
    except ProtocolError as error:
        # Retryable, because a proxy may respond in place of a node that is down.
        error.retryable = True
        raise
    return message


def _accepted(message: object) -> m.Welcome:
    """Return the node's first message if it is a usable Welcome, or else raise the reason."""
    match message:
        case m.Failed():
            raise to_error(message)
        case m.Closing():
            raise ConnectionLost(f"the node is closing the connection: {message.reason}")
        case m.Welcome() if message.version != PROTOCOL_VERSION:
            raise ProtocolError(
                f"the node speaks protocol {message.version}, but this client speaks"
                f" {PROTOCOL_VERSION}; install the client version that matches the node"
            )
        case m.Welcome() if message.max_frame_bytes < MIN_FRAME_BYTES:
            raise ProtocolError(
                f"the node limits frames to {message.max_frame_bytes} bytes; this client needs"
                f" a limit of at least {MIN_FRAME_BYTES} bytes"
            )
        case m.Welcome():
            return message
        case _:
            raise ProtocolError(
                f"invalid handshake: the node sent {type(message).__name__}, not Welcome"
            )
