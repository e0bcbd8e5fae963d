"""Opening of connections, including the handshake."""

from __future__ import annotations

import math
import ssl
from dataclasses import dataclass, field
from typing import Final

import anyio
from anyio.abc import ByteStream

from chronosdb.client.network.addresses import MAX_ADDRESSES, Address
from chronosdb.client.network.connection import READ_BYTES, Connection
from chronosdb.client.network.known_addresses import KnownAddresses
from chronosdb.client.network.tls import start_tls
from chronosdb.client.runtime.errors import stream_errors, to_error
from chronosdb.client.runtime.seams import Resolver, Seams, StreamFactory
from chronosdb.client.runtime.wall_clock import WallClock
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, ConnectionLost, ProtocolError, TlsError
from chronosdb.wire.limits import PROTOCOL_VERSION

#: The timeout for connecting to one address, including the handshake.
DIAL_S: Final = 5.0
#: The head start of each IP address of a name over the next, as in Happy Eyeballs.
_STAGGER_S: Final = 0.25
#: The smallest acceptable frame limit: every request without payloads must fit.
MIN_FRAME_BYTES: Final = 128 * 1024


@dataclass(frozen=True, slots=True)
class Dialer:
    """A connection factory that holds the node addresses and the client's credentials."""

    known_addresses: KnownAddresses
    hello: m.Hello = field(repr=False)
    open_stream: StreamFactory
    seams: Seams
    #: If None, host names are passed to `open_stream` unresolved.
    resolve: Resolver | None = None
    tls: ssl.SSLContext | None = None
    #: Gets the nodes' times. None if the client's clock is never corrected.
    clock: WallClock | None = None

    async def dial(self, within_s: float = math.inf) -> Connection:
        """Connect to the first known address that completes the handshake.

        The remaining time is split between the addresses, so an unresponsive one cannot use it all.

        Raises:
            ChronosError: all addresses failed. The error is retryable unless every node rejected
                the client permanently, for example because of a wrong token.
        """
        failures: list[ChronosError] = []
        addresses = self.known_addresses.in_order()
        ends_s = anyio.current_time() + within_s
        for left, address in zip(range(len(addresses), 0, -1), addresses, strict=True):
            share_s = (ends_s - anyio.current_time()) / left if left > 1 else DIAL_S
            try:
                return await self.dial_one(address, min(share_s, DIAL_S))
            except ChronosError as error:
                self.known_addresses.failed(address)
                failures.append(error)
        # Prefer a retryable error, since that node may recover, and then an informative one.
        raise max(failures, key=lambda error: (error.retryable, isinstance(error, TlsError)))

    async def dial_one(self, address: Address, within_s: float = DIAL_S) -> Connection:
        """Connect to the node at `address`, or raise ChronosError."""
        try:
            with anyio.fail_after(within_s), stream_errors(f"connecting to {address}"):
                hosts = [address.host] if self.resolve is None else await self.resolve(address.host)
                if len(hosts) == 1:
                    stream = await self.open_stream(hosts[0], address.port)
                    connection = await self._handshake(stream, address)
                else:
                    connection = await self._race(address, hosts[:MAX_ADDRESSES])
                connection.dialled = address
                return connection
        except TimeoutError:
            raise ConnectionLost(f"{address} did not answer within {within_s:.3g} s") from None

    async def _race(self, address: Address, hosts: list[str]) -> Connection:
        """Connect to a host's IP addresses concurrently, and return the first working connection.

        A connection must complete the protocol handshake, because a hung node still accepts TCP.
        """
        connected: list[tuple[ByteStream, Connection]] = []
        failures: list[ChronosError] = []

        async def attempt(host: str, failed: anyio.Event) -> None:
            try:
                with stream_errors(f"connecting to {address}"):
                    stream = await self.open_stream(host, address.port)
                    connected.append((stream, await self._handshake(stream, address)))
            except ChronosError as error:
                failures.append(error)
                failed.set()
            else:
                attempts.cancel_scope.cancel()

        try:
            async with anyio.create_task_group() as attempts:
                for host in hosts:
                    failed = anyio.Event()
                    attempts.start_soon(attempt, host, failed)
                    with anyio.move_on_after(_STAGGER_S):
                        await failed.wait()
            if connected:
                return connected.pop(0)[1]
        finally:
            with anyio.CancelScope(shield=True):
                for stream, _ in connected:
                    await anyio.aclose_forcefully(stream)
        # A rejection by a node is more informative than a failure to connect.
        raise min(failures, key=lambda error: type(error) is ConnectionLost)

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
