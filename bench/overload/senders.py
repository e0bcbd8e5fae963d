"""Clients that send single publishes for far less CPU time than a node needs to serve them.

Only Kafka's repeats a call that has failed.
"""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, suppress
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


class _Http(asyncio.Protocol):
    """A connection with one call in flight. A response is small enough to arrive in one piece."""

    def __init__(self, request: bytes, call: Call, idle: dict[_Http, None] | None) -> None:
        self._request = request
        self._call = call
        self._idle = idle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.send(self._call)

    def send(self, call: Call) -> None:
        self._call = call
        call.give_up = self.transport.abort
        self.transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        if not data.startswith(b"HTTP/"):
            return
        if self._idle is None or b"connection: close" in data:
            self.transport.abort()
        else:
            self._idle[self] = None
        self._call.end(is_ok=data.startswith(b"HTTP/1.1 2"))

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        if self._idle is not None:
            self._idle.pop(self, None)
        self._call.end(is_ok=False)


@asynccontextmanager
async def http(servers: Servers, *, keeps: bool) -> AsyncIterator[Send]:
    """Publish on an idle connection if it `keeps` them and has one, and else on a new one."""
    loop = asyncio.get_running_loop()
    tls = ssl.create_default_context(cafile=servers.ca_file) if servers.ca_file else None
    body = json.dumps({"payload": _PAYLOAD.decode(), "after": "1d"})
    login = f"Authorization: Bearer {servers.token}\r\n" if servers.token else ""
    request = (
        f"POST /api/v1/topics/{TOPIC}/events HTTP/1.1\r\nHost: 127.0.0.1\r\n{login}"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()
    pools: dict[int, dict[_Http, None]] = {port: {} for port in servers.http_ports}
    turns = cycle(pools)

    async def connect(port: int, call: Call) -> None:
        with suppress(OSError):
            factory = partial(_Http, request, call, pools[port] if keeps else None)
            await loop.create_connection(factory, "127.0.0.1", port, ssl=tls)
            return
        call.end(is_ok=False)

    def send(call: Call) -> None:
        if idle := pools[port := next(turns)]:
            idle.popitem()[0].send(call)
        else:
            call.give_up = loop.create_task(connect(port, call)).cancel

    try:
        yield send
    finally:
        for connection in [one for idle in pools.values() for one in idle]:
            connection.transport.abort()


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
