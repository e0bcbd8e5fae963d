"""Clients that send single publishes for far less CPU time than a node needs to serve them.

Only Kafka's repeats a call that has failed.
"""

import asyncio
import json
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle
from typing import Final, TypeAlias, cast

from bench.entrances.callers import TOPIC, Callers
from bench.entrances.servers import Servers
from bench.load import now_ms
from chronosdb.wire import Role, Row, Session
from chronosdb.wire import messages as m
from chronosdb.wire.limits import PROTOCOL_VERSION
from chronosdb.wire.single import encode_single

TIMEOUT_S: Final = 10.0
_PAYLOAD: Final = b"x" * 256
_DAY_MS: Final = 86_400_000
_CONNECTIONS: Final = 32


@dataclass(slots=True)
class Call:
    """One publish."""

    began_s: float
    on_end: Callable[[Call], None]
    #: None while the call is open.
    is_ok: bool | None = None
    #: Does what a client does at its timeout.
    give_up: Callable[[], object] | None = None

    def end(self, *, is_ok: bool) -> None:
        """Record the outcome, unless the call has one."""
        if self.is_ok is None:
            self.is_ok = is_ok
            self.give_up = None
            self.on_end(self)


Send: TypeAlias = Callable[[Call], None]
Sender: TypeAlias = Callable[[Servers], AbstractAsyncContextManager[Send]]


class _Native(asyncio.Protocol):
    """A connection that pipelines publishes to one partition."""

    def __init__(self, partition: int) -> None:
        self._partition = partition
        self._session = Session(Role.CLIENT)
        self._calls: dict[int, Call] = {}
        self.welcomed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = cast("asyncio.Transport", transport).write
        self._write(self._session.send(m.Hello(PROTOCOL_VERSION, "bench")))

    def send(self, number: int, call: Call) -> None:
        row = Row(b"%024d" % number, now_ms() + _DAY_MS, b"", b"", _PAYLOAD)
        self._calls[number] = call
        batch = memoryview(encode_single(row))
        self._write(self._session.send(m.Publish(number, TOPIC, self._partition, batch)))

    def data_received(self, data: bytes) -> None:
        self._session.receive_data(data)
        while (message := self._session.next_message()) is not None:
            if isinstance(message, (m.Published, m.Failed)):
                self._calls.pop(message.request).end(is_ok=isinstance(message, m.Published))
            elif isinstance(message, m.Welcome):
                self.welcomed.set()


@asynccontextmanager
async def native(servers: Servers) -> AsyncIterator[Send]:
    """Publish on some kept connections to the partitions' leaders."""
    async with Callers(servers, 0).connect() as db:
        addresses = {node.name: node.address for node in (await db.cluster.status()).nodes}
        partitions = cycle(await db.cluster.topic(TOPIC))
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        connections = []
        for _ in range(_CONNECTIONS):
            one = next(partitions)
            host, _, port = addresses[one.leader].rpartition(":")
            factory = partial(_Native, one.partition)
            transport, connection = await loop.create_connection(factory, host, int(port))
            stack.callback(transport.abort)
            await connection.welcomed.wait()
            connections.append(connection)
        turns = cycle(connections)
        numbers = count(1)
        yield lambda call: next(turns).send(next(numbers), call)


class _Http:
    """A connection with one call in flight. Asyncio's transports cost as much as a node's work.

    A request and a response are small enough to go in one piece.
    """

    def __init__(
        self, port: int, tls: ssl.SSLContext | None, request: bytes, idle: dict[_Http, None] | None
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._request = request
        self._idle = idle
        self._socket = socket.socket()
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.connect_ex(("127.0.0.1", port))
        self._tls = tls
        self._fd = self._socket.fileno()
        self._is_connected = self._is_sent = False
        self._loop.add_writer(self._fd, self._step)

    def send(self, call: Call) -> None:
        self._call = call
        self._is_sent = False
        call.give_up = self.close
        if self._is_connected:
            self._step()

    def close(self) -> None:
        (self._loop.remove_reader if self._is_connected else self._loop.remove_writer)(self._fd)
        self._socket.close()
        if self._idle is not None:
            self._idle.pop(self, None)

    def _step(self) -> None:
        try:
            if not self._is_connected:
                self._connected()
            if not self._is_sent:
                self._socket.send(self._request)  # This also advances a TLS handshake.
                self._is_sent = True
                return
            data = self._socket.recv(4096)
        except BlockingIOError, ssl.SSLWantReadError:
            return
        except OSError:
            data = b""
        if self._idle is None or not data or b"connection: close" in data:
            self.close()
        else:
            self._idle[self] = None
        self._call.end(is_ok=data.startswith(b"HTTP/1.1 2"))

    def _connected(self) -> None:
        self._loop.remove_writer(self._fd)
        if self._tls is not None:
            self._socket = self._tls.wrap_socket(
                self._socket, server_hostname="127.0.0.1", do_handshake_on_connect=False
            )
        self._loop.add_reader(self._fd, self._step)
        self._is_connected = True


@asynccontextmanager
async def http(servers: Servers, *, keeps: bool) -> AsyncIterator[Send]:
    """Publish on an idle connection if it `keeps` them and has one, and else on a new one."""
    tls = ssl.create_default_context(cafile=servers.ca_file) if servers.ca_file else None
    body = json.dumps({"payload": _PAYLOAD.decode(), "after": "1d"})
    login = f"Authorization: Bearer {servers.token}\r\n" if servers.token else ""
    request = (
        f"POST /api/v1/topics/{TOPIC}/events HTTP/1.1\r\nHost: 127.0.0.1\r\n{login}"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()
    pools: dict[int, dict[_Http, None]] = {port: {} for port in servers.http_ports}
    turns = cycle(pools)

    def send(call: Call) -> None:
        if idle := pools[port := next(turns)]:
            idle.popitem()[0].send(call)
        else:
            _Http(port, tls, request, idle if keeps else None).send(call)

    try:
        yield send
    finally:
        for connection in [one for idle in pools.values() for one in idle]:
            connection.close()


@asynccontextmanager
async def kafka(servers: Servers) -> AsyncIterator[Send]:
    """Publish through idempotent producers that do not linger. They batch what has to wait."""
    from confluent_kafka import Producer  # noqa: PLC0415 - optional dependency

    settings: dict[str, str | int] = {
        "bootstrap.servers": servers.kafka,
        "enable.idempotence": True,
        "linger.ms": 0,
        "message.timeout.ms": int(TIMEOUT_S * 1000),
    }
    producers = [Producer(settings) for _ in range(_CONNECTIONS)]
    turns = cycle(producers)

    def send(call: Call) -> None:
        next(turns).produce(
            TOPIC,
            _PAYLOAD,
            headers=[("chronos-delay-ms", b"%d" % _DAY_MS)],
            on_delivery=lambda error, _: call.end(is_ok=error is None),
        )

    async def poll() -> None:
        while True:
            await asyncio.sleep(0.002)
            for producer in producers:
                producer.poll(0)

    polling = asyncio.create_task(poll())
    try:
        yield send
    finally:
        polling.cancel()
