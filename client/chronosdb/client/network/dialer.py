"""Opening of connections, including the handshake."""

import math
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import anyio
from anyio.abc import ByteStream

from chronosdb.client.network.addresses import MAX_ADDRESSES, Address
from chronosdb.client.network.connection import READ_BYTES, Connection
from chronosdb.client.network.known_addresses import KnownAddresses
from chronosdb.client.network.store import Store
from chronosdb.client.network.tls import check_local, start_tls
from chronosdb.client.runtime.errors import stream_errors, to_error
from chronosdb.client.runtime.extra_tries import ExtraTries, ResponseTimes
from chronosdb.client.runtime.names import DENIED_KEEP_S, Lookup, unresolved
from chronosdb.client.runtime.race import Race
from chronosdb.client.runtime.seams import Seams, StreamFactory
from chronosdb.client.runtime.wall_clock import WallClock
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    OVERLOADED,
    AuthError,
    ChronosError,
    ConnectionLost,
    ProtocolError,
    TlsError,
)
from chronosdb.wire.limits import OLDEST_LEVEL, PROTOCOL_VERSION

#: The timeout for connecting to one address, including the handshake but not the lookup.
DIAL_S: Final = 5.0
#: After waiting this long for a lookup, the other addresses get their turn.
_LOOKUP_TURN_S: Final = 1.0
#: Replaces `DENIED_KEEP_S` if a token is sent without TLS, because a stranger could read it.
_EXPOSED_KEEP_S: Final = 60.0
#: The smallest acceptable frame limit: every request without payloads must fit.
MIN_FRAME_BYTES: Final = 128 * 1024
_CLOSING: Final = "the node is closing the connection"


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
    store: Store = field(default_factory=Store)
    #: How long handshakes take.
    times: ResponseTimes = field(default_factory=ResponseTimes)
    #: Whether there is a token that nothing encrypts.
    is_local_only: bool = False

    def extra_tries(self) -> ExtraTries:
        """Return a full budget."""
        return ExtraTries(self.times, self.seams.unit)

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
                    hosts = await self._hosts(address, lookup, fresh=address in outdated)
                if turn.cancelled_caught and (is_only_try or not failures):
                    waiting.append(address)
                    continue
                if turn.cancelled_caught:  # The lookup goes on, while the others are tried again.
                    failures.append(ConnectionLost(f"the lookup of {address} is unanswered"))
                    continue
                if is_only_try and not lookup.is_done:
                    outdated.add(address)
                    waiting.append(address)
                # The last address may be a balancer's, which stands for several nodes.
                tries = self.extra_tries() if is_only_try and not waiting else None
                dial = self._dial_hosts(address, hosts, min(share_s, DIAL_S), tries)
                return await self._of_store(dial, address, lookup, may_change=True)
            except ChronosError as error:
                self.known_addresses.failed(address)
                failures.append(error)
        # Prefer a retryable error, since that node may recover, and then an informative one.
        raise max(
            failures, key=lambda one: (one.retryable, is_busy(one), isinstance(one, TlsError))
        )

    async def dial_one(self, address: Address, *, may_change_store: bool = False) -> Connection:
        """Connect to the node at `address`, or raise ChronosError."""
        lookup = self.look_up(address.host)
        dial = self._dial_hosts(address, await self._hosts(address, lookup), DIAL_S)
        return await self._of_store(dial, address, lookup, may_change=may_change_store)

    async def _of_store(
        self, dial: Awaitable[Connection], address: Address, lookup: Lookup, *, may_change: bool
    ) -> Connection:
        """Await a new connection, and refuse it if it leads to a stranger (I39).

        Another store is accepted only at an address that the user gave. What a remote cluster
        advertises can be a node on the client's machine, and a name's former IP address anybody's.
        """
        try:
            connection = await dial
        except AuthError as error:
            if not lookup.is_denied:
                raise
            problem = f"{address.host} does not resolve, and its last address rejects this client"
            raise ConnectionLost(problem) from error
        may_change = may_change and address in self.known_addresses.given and not lookup.is_denied
        if not may_change and (difference := self.store.difference(connection.welcome)):
            await connection.discard(ConnectionLost(f"the node at {address} {difference}"))
            raise connection.loss()
        return connection

    async def _hosts(self, address: Address, lookup: Lookup, *, fresh: bool = False) -> list[str]:
        keep_s = 0.0  # Before the first connection, a stranger could not be recognized.
        if self.store.cluster_id is not None:
            keep_s = _EXPOSED_KEEP_S if self.hello.token and self.tls is None else DENIED_KEEP_S
        with stream_errors(f"connecting to {address}"):
            return (await lookup.addresses(fresh=fresh, denied_keep_s=keep_s))[:MAX_ADDRESSES]

    async def _dial_hosts(
        self, address: Address, hosts: list[str], within_s: float, tries: ExtraTries | None = None
    ) -> Connection:
        """Connect to a name's IP addresses concurrently, and return the first working connection.

        A connection must complete the protocol handshake, because a hung node still accepts TCP.
        """
        attempts = [partial(self._dial_host, address, host, tries) for host in hosts]
        with anyio.move_on_after(within_s):
            connection = await new_race(_most_informative).staggered(attempts)
            connection.dialled = address
            return connection
        raise ConnectionLost(f"{address} did not answer within {within_s:.3g} s")

    async def _dial_host(self, address: Address, host: str, tries: ExtraTries | None) -> Connection:
        """Connect to one IP address. A refused port or a node's rejection ends the tries."""
        if self.is_local_only:
            check_local(host, address)
        race = new_race(_most_informative)

        async def attempt() -> Connection:
            stream = None
            try:
                with stream_errors(f"connecting to {address}"):
                    stream = await self.open_stream(host, address.port)
                    return await self._handshake(stream, address)
            except ChronosError as error:
                is_answer = is_busy(error) or type(error) is not ConnectionLost
                if tries is not None and (stream is None or is_answer):
                    race.give_up(error)
                raise

        return await (attempt() if tries is None else race.repeated(attempt, tries))

    async def _handshake(self, stream: ByteStream, address: Address) -> Connection:
        """Start TLS if configured, and exchange Hello and Welcome. Close the stream on failure."""
        session = Session(Role.CLIENT)
        began_s = anyio.current_time()
        try:
            if self.tls is not None:
                stream = await start_tls(stream, self.tls, address)
                self.times.note(anyio.current_time() - began_s)
            asked_ms = self.clock.own_ms() if self.clock else 0
            await stream.send(session.send(self.hello))
            welcome = _accepted(await _first_message(stream, session))
            self.times.note(anyio.current_time() - began_s)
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


def is_busy(error: ChronosError) -> bool:
    """Tell whether a node has refused a connection because it is overloaded."""
    return type(error) is ConnectionLost and error.message.endswith(OVERLOADED)


def is_unanswered(error: ChronosError) -> bool:
    """Tell whether a connection has failed without a word from a node."""
    return type(error) is ConnectionLost and not error.message.startswith(_CLOSING)


def _most_informative(errors: list[ChronosError]) -> ChronosError:
    """Prefer a rejection by a node to a failure to connect."""
    return min(errors, key=lambda one: type(one) is ConnectionLost)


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
            raise ConnectionLost(f"{_CLOSING}: {message.reason}")
        case m.Welcome() if message.version != PROTOCOL_VERSION:
            raise ProtocolError(
                f"the node speaks protocol {message.version}, but this client speaks"
                f" {PROTOCOL_VERSION}; install the client version that matches the node"
            )
        case m.Welcome() if message.feature_level < OLDEST_LEVEL:
            raise ProtocolError(
                f"node {message.node_id} is too old for this client: it supports feature level"
                f" {message.feature_level}, and the client needs {OLDEST_LEVEL}; upgrade ChronosDB on"
                " the nodes first, or install the client version that matches them"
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
