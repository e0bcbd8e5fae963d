"""A scripted webhook receiver, and an in-memory internet on which in-process nodes reach it."""

import datetime as dt
import inspect
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from unittest.mock import patch

import h11
import standardwebhooks
import trio

from chronosdb.node.configuration.origins import ORIGINS, SUBNETS
from chronosdb.testing.network import stream_pair
from tests.support.in_process import START_MS, broker

#: A documentation address. Like every address here, it exists only in `Internet`.
ADDRESS = "192.0.2.1"
URL = "http://app.example/due"
ALLOW = {
    "webhook_allow": ORIGINS.read("http://*.example"),
    "webhook_allow_net": SUBNETS.read("192.0.2.0/24"),
}


def virtual_ms():
    return START_MS + round(trio.current_time() * 1e6) / 1000  # Rounded like the nodes' clocks.


@dataclass
class Call:
    """A request as the receiver saw it."""

    target: str
    headers: dict[str, str]
    body: bytes
    at_ms: float
    #: The number of requests in progress, including this one.
    concurrent: int
    status: int | None = None
    stream: trio.abc.Stream | None = field(default=None, compare=False, repr=False)

    async def closed(self):
        """Wait until the node closes the connection, on which it sends nothing meanwhile."""
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            assert not await self.stream.receive_some()

    @property
    def id(self):
        return self.headers["chronos-message-id"]

    def is_signed_with(self, secret):
        """Verify the request with the reference library, as of the time at which it arrived."""
        arrival = dt.datetime.fromtimestamp(self.at_ms / 1000, dt.UTC)
        clock = type("Clock", (dt.datetime,), {"now": staticmethod(lambda tz: arrival)})  # noqa: ARG005
        with (
            patch("standardwebhooks.webhooks.datetime", clock),
            suppress(standardwebhooks.WebhookVerificationError),
        ):
            standardwebhooks.Webhook(secret).verify(self.body, self.headers, json_parse=False)
            return True
        return False


class Receiver:
    """An HTTP server. `respond(call)` returns a status, a status and headers, or raw bytes."""

    def __init__(self, now_ms=virtual_ms):
        self.respond = lambda _call: 204
        self.calls: list[Call] = []
        #: The same for the requests without an event.
        self.respond_to_check = lambda _call: 405
        self.checks: list[Call] = []
        self.connections = 0
        self.streams = set()
        self._now_ms = now_ms
        self._concurrent = 0
        self._answered = trio.lowlevel.ParkingLot()

    @property
    def accepted(self):
        """The ids of the events that got a 2xx, in order."""
        return [call.id for call in self.calls if call.status and call.status < 300]

    async def until(self, accepted, within_s=3600):
        """Wait until this many different events have been accepted."""
        with trio.fail_after(within_s):
            while len(set(self.accepted)) < accepted:
                await self._answered.park()
            await trio.sleep(0.05)  # For the ack.

    def respond_to_all(self, respond):
        """Treat calls and checks alike, as a server or gateway does."""
        self.respond = self.respond_to_check = respond

    async def disconnect(self):
        for stream in list(self.streams):
            await trio.aclose_forcefully(stream)

    async def serve(self, stream):
        self.connections += 1
        self.streams.add(stream)
        try:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError, h11.ProtocolError):
                while (request := await read_request(stream)) is not None:
                    await stream.send_all(await self._answer(*request, stream))
        finally:
            self.streams.discard(stream)
            await trio.aclose_forcefully(stream)

    async def _answer(self, head, body, stream=None):
        headers = {name.decode(): value.decode() for name, value in head.headers}
        is_check = "webhook-id" not in headers
        assert head.method == (b"OPTIONS" if is_check else b"POST")
        assert len(headers) == len(head.headers)
        self._concurrent += 1
        call = Call(
            head.target.decode(), headers, body, self._now_ms(), self._concurrent, stream=stream
        )
        (self.checks if is_check else self.calls).append(call)
        try:
            answer = (self.respond_to_check if is_check else self.respond)(call)
            answer = await answer if inspect.isawaitable(answer) else answer
        finally:
            self._concurrent -= 1
        if isinstance(answer, bytes):
            return answer
        call.status, extra = answer if isinstance(answer, tuple) else (answer, {})
        self._answered.unpark_all()
        lines = "".join(f"{name}: {value}\r\n" for name, value in extra.items())
        return f"HTTP/1.1 {call.status} X\r\ncontent-length: 0\r\n{lines}\r\n".encode()


async def read_request(stream):
    """Return the head and body of the next request, or None at the end of the stream."""
    http = h11.Connection(h11.SERVER)
    head = None
    body = b""
    while True:
        match event := http.next_event():
            case h11.NEED_DATA:
                http.receive_data(bytes(await stream.receive_some()))
            case h11.Request():
                head = event
            case h11.Data():
                body += event.data
            case h11.EndOfMessage():
                return head, body
            case _:
                return None


async def hang(_call):
    await trio.sleep_forever()


def after(seconds, status=204):
    """Return a `respond` function that takes its time."""

    async def respond(_call):
        await trio.sleep(seconds)
        return status

    return respond


class Internet:
    """Names and servers that exist only in memory. It records every address that is dialled."""

    def __init__(self, nursery):
        self.receiver = Receiver()
        self.names = {"app.example": [ADDRESS]}
        self.servers = {ADDRESS: self.receiver.serve}
        self.dialled = []
        self._nursery = nursery

    def attach(self, *machines):
        """Connect machines, from their next start."""
        for machine in machines:
            machine.environment = lambda build=machine.environment: self._with_uplink(build())

    def _with_uplink(self, env):
        return replace(env, network=_Uplink(self, env.network))

    async def resolve(self, host):
        await trio.lowlevel.checkpoint()
        if host not in self.names:
            raise OSError("Name or service not known")
        return self.names[host]

    async def open_stream(self, host, _port):
        await trio.lowlevel.checkpoint()
        self.dialled.append(host)
        if host not in self.servers:
            raise ConnectionRefusedError("Connection refused")
        ours, theirs = stream_pair()
        self._nursery.start_soon(self.servers[host], theirs)
        return ours


class _Uplink:
    def __init__(self, internet, local):
        self.listen = local.listen
        self.resolve = internet.resolve
        self._internet = internet
        self._local = local

    async def open_stream(self, host, port):
        is_node = host.isalnum()
        return await (self._local if is_node else self._internet).open_stream(host, port)


@asynccontextmanager
async def internet():
    async with trio.open_nursery() as nursery:
        yield Internet(nursery)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def hooked(clock, partitions=2, **settings):
    """Run a node with a topic "t"; yield it, a client, and an internet with a receiver at `URL`."""
    async with internet() as net, broker(clock, start=False, **ALLOW | settings) as node:
        net.attach(node)
        await node.start()
        async with node.library() as db:
            await db.create_topic("t", partitions)
            yield node, db, net


async def publish(db, count, prefix="e", topic="t", **options):
    """Publish events whose ids are the prefix and a number."""
    for n in range(count):
        await db.publish(topic, b"{}", message_id=f"{prefix}{n}", **options)


async def letters(db):
    """Return the reason of each dead letter by the id of its event."""
    return {one.message_id: one.reason async for one in db.dlq.list("t")}


async def problems(db):
    found = (await db.cluster.status()).problems
    return {one.kind: one.message for one in found if one.kind.startswith("webhook")}
