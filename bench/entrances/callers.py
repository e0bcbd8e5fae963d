"""The clients of the piece `entrances`. Each caller has one call in flight."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, suppress
from functools import partial
from typing import Any, Final

import anyio

from bench.entrances.receiver import Receiver
from bench.entrances.servers import Servers
from bench.errors import BenchError
from chronosdb.client import Client, Event, connect

TOPIC: Final = "bench"
_TEXT: Final = "x" * 256
_DAY_S: Final = 86_400
#: Another caller may take a job, so nobody waits for one longer than this.
_TAKE_S: Final = 2
#: The events that wait for a webhook, for each second of a run.
_BACKLOG_PER_S: Final = 12_000


class Callers:
    """The workloads. Each is the loop of one numbered caller, and runs while `going` is set."""

    def __init__(self, servers: Servers, seconds: float) -> None:
        self._servers = servers
        self._seconds = seconds
        self._tls = ssl.create_default_context(cafile=servers.ca_file) if servers.ca_file else None
        self.going = True
        self.finished = 0

    def connect(self) -> AbstractAsyncContextManager[Client]:
        """Open a native connection."""
        return connect(self._servers.native, tls=self._tls, token=self._servers.token)

    async def native_publish(self, _: int) -> None:
        """Publish events that are due in a day."""
        async with self.connect() as db:
            while self.going:
                await db.publish(TOPIC, _TEXT.encode(), after=_DAY_S)
                self.finished += 1

    async def native_job(self, _: int) -> None:
        """Publish an event, take one and ack it."""
        async with (
            self.connect() as db,
            db.consume(TOPIC, group="g", mode="shared", credits=1) as events,
        ):
            while self.going:
                await db.publish(TOPIC, _TEXT.encode())
                with suppress(TimeoutError):
                    event = await asyncio.wait_for(anext(events), _TAKE_S)
                    await event.ack()
                    self.finished += 1

    async def http_publish(self, number: int) -> None:
        """Publish on a kept connection."""
        async with self._http(number) as post:
            while self.going:
                await post("events", payload=_TEXT, after=_DAY_S)
                self.finished += 1

    async def http_connect(self, number: int) -> None:
        """Publish each event on a new connection."""
        while self.going:
            async with self._http(number) as post:
                await post("events", payload=_TEXT, after=_DAY_S)
                self.finished += 1

    async def http_job(self, number: int) -> None:
        """Publish an event, pull one and ack it."""
        async with self._http(number) as post:
            while self.going:
                await post("events", payload=_TEXT)
                for event in (await post("groups/g/pull", wait=_TAKE_S))["events"]:
                    await post("groups/g/ack", receipts=[event["receipt"]])
                    self.finished += 1

    async def kafka_publish(self, _: int) -> None:
        """Produce records that are due in a day."""
        await self._kafka(TOPIC, delay_ms=_DAY_S * 1000)

    async def kafka_job(self, number: int) -> None:
        """Produce a record, fetch it and commit its offset, in a topic of the caller's own."""
        topic = f"{TOPIC}-{number}"
        async with self.connect() as db:
            await db.create_topic(topic, 1)
        await self._kafka(topic, delay_ms=0)

    async def webhook(self, number: int) -> None:
        """Receive a backlog. The node opens the connections, so only one caller is needed."""
        if number:
            return

        def count(*_: object) -> None:
            self.finished += 1

        backlog = [
            Event(payload=_TEXT.encode()) for _ in range(int(self._seconds * _BACKLOG_PER_S))
        ]
        loop = asyncio.get_running_loop()
        with closing(await loop.create_server(partial(Receiver, count), "127.0.0.1")) as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
            async with self.connect() as db:
                await db.publish_many(TOPIC, backlog)
                await db.webhooks.create(TOPIC, "g", url)
                while self.going:
                    if self.finished >= len(backlog):
                        raise BenchError("the webhook's backlog ran out before the run ended")
                    await anyio.sleep(0.1)
                await db.webhooks.delete(TOPIC, "g")

    async def _kafka(self, topic: str, delay_ms: int) -> None:
        from bench import kafka_client  # noqa: PLC0415 - optional dependency

        servers = self._servers
        settings = kafka_client.settings_for(servers.kafka, servers.ca_file, servers.token)

        def run() -> None:
            with closing(kafka_client.one_by_one(settings, topic, _TEXT, delay_ms)) as calls:
                while self.going:
                    next(calls)
                    self.finished += 1

        await anyio.to_thread.run_sync(run, limiter=anyio.CapacityLimiter(1))

    @asynccontextmanager
    async def _http(self, number: int) -> AsyncIterator[Callable[..., Awaitable[Any]]]:
        """Yield a function that posts JSON. A full client would take the servers' CPU time."""
        ports = self._servers.http_ports
        port = ports[number % len(ports)]
        headers = f"Host: 127.0.0.1:{port}\r\nUser-Agent: bench\r\nAccept: application/json\r\n"
        if self._servers.token:
            headers += f"Authorization: Bearer {self._servers.token}\r\n"
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=self._tls)

        async def post(route: str, **fields: object) -> Any:
            body = json.dumps(fields)
            writer.write(
                f"POST /api/v1/topics/{TOPIC}/{route} HTTP/1.1\r\n{headers}Content-Type:"
                f" application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
            )
            try:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                length = head.partition(b"content-length:")[2].partition(b"\r")[0]
                response = await reader.readexactly(int(length or 0))
            except (asyncio.IncompleteReadError, OSError) as error:
                raise BenchError(f"POST {route} got no response: {error}") from None
            if not head.startswith(b"http/1.1 2"):
                raise BenchError(f"POST {route} failed: {response[:300]!r}")
            return json.loads(response or "{}")

        try:
            yield post
        finally:
            writer.transport.abort()  # A close of TLS would outlast the event loop.
