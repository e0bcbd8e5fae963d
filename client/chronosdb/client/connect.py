"""The `connect` entry point."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Final

import anyio
from anyio.lowlevel import current_token

from chronosdb.client.client import Client
from chronosdb.client.network.addresses import parse_addresses
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.connection import Connection
from chronosdb.client.network.dialer import Dialer, is_busy, is_unanswered
from chronosdb.client.network.known_addresses import KnownAddresses
from chronosdb.client.network.pool import ConnectionPool
from chronosdb.client.network.retry import Retry
from chronosdb.client.network.tls import Tls, check_tls
from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.runtime.backoff import Backoff
from chronosdb.client.runtime.extra_tries import ResponseTimes, shared_times
from chronosdb.client.runtime.names import NODE_NAMES, unresolved
from chronosdb.client.runtime.seams import Seams, StreamFactory, open_tcp
from chronosdb.client.runtime.wall_clock import WallClock
from chronosdb.common.advice import START_ADVICE
from chronosdb.common.arguments import check_text, check_timeout
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, ConnectionLost, Timeout
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_CLIENT_NAME_CHARS, MAX_TOKEN_CHARS, PROTOCOL_VERSION

CLIENT_NAME: Final = "chronosdb-python"


@asynccontextmanager
async def connect(
    addresses: str,
    *,
    token: str | None = None,
    tls: Tls = False,
    timeout: Duration = 10.0,  # noqa: ASYNC109 - applies to each later request
    client_name: str | None = None,
    own_clock: bool = False,
    stream_factory: StreamFactory = open_tcp,
    seams: Seams | None = None,
) -> AsyncIterator[Client]:
    """Connect to a node or cluster, and yield a `Client`. Use with `async with`.

    A refused port or a wrong token fails at once. After the first connection, the client
    reconnects automatically until it is closed.

    Args:
        addresses: One or more comma-separated addresses such as "host:9000". The client uses the
            first that responds and discovers the other nodes from it.
        token: The credential, if the node requires one.
        tls: True to use TLS with the system's CAs, the path of a CA file to trust instead, or an
            `ssl.SSLContext`, which may hold a client certificate. Host names are verified.
            Without TLS, a token is sent only to loopback addresses; "external" lifts that, for a
            mesh or a VPN that encrypts the connection.
        timeout: The deadline of each request in seconds, including retries.
        client_name: A name that identifies this client in the node's log.
        own_clock: Count relative times such as `after` from this machine's clock, even if it is far
            from the node's. This is for tests that move the clock.
        stream_factory: A replacement for the TCP transport, for tests.
        seams: A replacement for the clock and random source, for tests.

    Raises:
        InvalidArgument: an argument is invalid.
        ConnectionLost: no node could be reached.
        TlsError: a certificate was rejected, only one side uses TLS, or a token lacks it.
        AuthError: the node rejected the token.
        ProtocolError: the server is not a compatible ChronosDB node.
        Timeout: no connection was established within `timeout`.
        ChronosError: at the end of the block, if buffered events failed and nothing noticed.
    """
    seams = seams or Seams()
    retry = Retry(check_timeout(timeout), Backoff(), seams.unit, current_token().native_token)
    hello = m.Hello(
        PROTOCOL_VERSION,
        check_text("client_name", client_name or CLIENT_NAME, MAX_CLIENT_NAME_CHARS),
        None if token is None else check_text("token", token, MAX_TOKEN_CHARS),
        timeout_ms=round(min(retry.timeout_s * 1000, 2**31)),
    )
    look_up = NODE_NAMES.look_up if stream_factory is open_tcp else unresolved
    # Never correct a clock that the program has supplied itself.
    corrects = seams.now_ms is Seams().now_ms and not own_clock
    clock = WallClock(seams.now_ms) if corrects else None
    if clock is not None:
        seams = replace(seams, now_ms=clock.now_ms)
    known = KnownAddresses(parse_addresses(addresses))
    dialer = Dialer(
        known,
        hello,
        stream_factory,
        seams,
        look_up,
        check_tls(tls),
        clock,
        times=shared_times(known.given) if stream_factory is open_tcp else ResponseTimes(),
        is_local_only=bool(token) and not tls and stream_factory is open_tcp,
    )
    connection = await _first_connection(dialer, retry)
    async with background_tasks() as tasks:
        nodes = ConnectionPool(dialer, retry, connection, tasks)
        tasks.start_soon(nodes.run)
        client = Client(Cluster(nodes, retry, tasks), tasks, seams)
        try:
            yield client
            await client._reports.close()  # noqa: SLF001 - not public
        finally:
            await nodes.close()
    client._left_failures.check()  # noqa: SLF001 - not public


async def _first_connection(dialer: Dialer, retry: Retry) -> Connection:
    """Connect once. If a busy node refuses, try again at the pace of extra tries until the timeout."""
    began_s = anyio.current_time()
    refusal = None
    with anyio.move_on_after(retry.timeout_s) as scope:
        while True:
            try:
                return await dialer.dial(scope.deadline - anyio.current_time(), is_only_try=True)
            except ChronosError as error:
                if is_busy(error):
                    refusal = error.message
                elif is_unanswered(error):
                    message = f"{error.message}; {START_ADVICE}"
                    raise ConnectionLost(message, details=error.details) from error.__cause__
                else:
                    raise
            await dialer.extra_tries().wait(anyio.Event(), anyio.current_time() - began_s)
    if refusal is not None:
        raise ConnectionLost(refusal)
    raise Timeout(
        f"no connection within {retry.timeout_s:g} s; check that the node is reachable, and that its name resolves"
    )
