"""One HTTP/1.1 connection. Its one task serves the requests in order.

Input arrives through the poller, so a disconnect is noticed while a handler waits, and the requests
that arrive together run in the same pass of trio and share a commit.
"""

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from email.utils import formatdate
from functools import lru_cache
from typing import final, override

import trio

from chronosdb.node.frontends.http.exchange import (
    SERVER,
    STATUS_LINES,
    App,
    Disconnected,
    Exchange,
    Headers,
    Remote,
    encode_head,
    linger,
    lists,
)
from chronosdb.node.frontends.http.pacing import Decision, Demand, HttpAdmission, whole_publish
from chronosdb.node.frontends.http.parsing import (
    HeadReader,
    RequestHead,
    Unparsable,
    body_of,
    take_short_head,
)
from chronosdb.node.frontends.http.traffic import Traffic
from chronosdb.node.runtime.clocks.timeouts import Timeouts
from chronosdb.node.runtime.concurrency.reusable_scope import ReusableScope
from chronosdb.node.runtime.network.input_buffer import InputBuffer
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.node.runtime.scheduling.admission import Waiter


@dataclass(frozen=True, slots=True)
class Port:
    """What the connections to one HTTP port share."""

    app: App
    output: Budget
    #: Limits the wait for the next head.
    idle: Timeouts
    now_ms: Callable[[], int]
    #: None if the port serves only probes.
    pacing: HttpAdmission | None
    traffic: Traffic = field(default_factory=Traffic)
    #: Set when each connection is to end with its next response, when `idle` has been shortened for
    #: the stop, and when the listener has closed.
    draining: trio.Event = field(default_factory=trio.Event)
    ending_idle: trio.Event = field(default_factory=trio.Event)
    closed: trio.Event = field(default_factory=trio.Event)


@final
class Connection:
    """The server side of a connection, after any TLS handshake."""

    def __init__(self, port: Port, stream: Stream, remote: Remote) -> None:
        self.port = port
        self.stream = stream
        self.remote = remote
        self.input = InputBuffer(stream)
        self.scope = ReusableScope()
        #: Whether the next request has drawn on the node's allowance.
        self.is_admitted = False
        self._queued: tuple[HttpAdmission, Demand, Waiter] | None = None
        #: Whether the client may still send the body of a request that ends the connection.
        self._expects_input = False
        #: Whether the connection only drops input that follows its response.
        self.is_dropping = False
        #: Whether the head that is awaited has had its extra time; see `_time_out`.
        self._had_extra_time = False
        #: Whether it has answered a request, and no other has begun.
        self._is_kept = False
        #: The `Prefer` header of its latest request.
        self.prefer = b""

    def end_if_idle(self) -> None:
        """End a connection that is between two requests."""
        if self._is_kept and not (self.input.data or self.stream.has_input()):
            self.input.end()

    async def run(self) -> None:
        """Serve requests until the connection is to be closed.

        Raises:
            Unparsable: the parser has refused the next head, which is still in `input`.
        """
        try:
            while await self._serve_one():
                self._is_kept = True
                if self.input.data:  # A long pipeline must not hold up other connections.
                    await trio.lowlevel.checkpoint()
        except Disconnected:
            return
        finally:
            self._is_kept = False
            self.scope.close()
        if (self.input.data or self._expects_input) and not self.input.has_ended:
            await self.linger()

    async def _serve_one(self) -> bool:
        """Serve the next request, and return whether another may follow."""
        head = await self._next_head()
        self._is_kept = False
        self.prefer = head.headers.get(b"prefer", b"")
        exchange = _Exchange(self, head)
        self.input.on_end = exchange.abandon
        if self.input.has_ended:
            exchange.abandon()
        self.input.resume()
        self.port.traffic.begin(exchange)
        try:
            if b"expect" in head.headers and not head.is_old:
                await exchange.meet_expectation()
            await self.port.app(exchange)
            if exchange.has_more_body and not exchange.unsent_bytes:
                self._expects_input = exchange.is_last and not exchange.has_stalled
                if not exchange.is_last:
                    self.is_dropping = True
                    await exchange.discard_body()
                    self.is_dropping = False
        except Disconnected:
            if not exchange.refusal:
                raise
            if not exchange.status:
                exchange.default_headers = {}
                await exchange.respond(exchange.refusal, {})
        finally:
            self.input.on_end = None
            self.port.traffic.end(exchange)
        is_answered = bool(exchange.status) and not exchange.unsent_bytes
        return is_answered and not (exchange.is_last or exchange.has_more_body)

    async def _next_head(self) -> RequestHead:
        buffer = self.input.data
        self.port.idle.start(self._time_out)
        try:
            while not buffer:
                if self.port.pacing is not None and not self.is_admitted:
                    self.input.intercept = self._pace
                if not await self.input.fill():
                    raise Disconnected
                if self._queued is not None:
                    await self._wait_for_turn(*self._queued)
            if (head := take_short_head(buffer)) is not None:
                return head
            reader = HeadReader()
            while (head := reader.take(buffer)) is None:
                if not await self.input.fill():
                    raise Disconnected
            return head
        finally:
            self.input.intercept = None
            self.port.idle.stop(self._time_out)

    def _time_out(self) -> None:
        """End an idle connection. A draining port's timeout is short, so it spares a late request."""
        may_wait = self.port.draining.is_set() and not self._had_extra_time
        if may_wait and (self.input.data or self.stream.has_input()):
            self._had_extra_time = True
            self.port.idle.start(self._time_out)
        else:
            self.input.end()

    def _pace(self, data: bytes | bytearray | memoryview) -> bool:
        """Admit, queue or refuse a request as it arrives, and return whether the task can sleep on."""
        pacing = self.port.pacing
        assert pacing is not None
        self.is_admitted = pacing.has_room()
        if self.is_admitted or (publish := whole_publish(bytes(data))) is None or publish.is_last:
            return False
        decision = pacing.decide(publish, self.remote)
        self.is_admitted = decision is Decision.SERVE
        if decision is Decision.REFUSE:
            self._refuse(pacing.refusal(publish))
        elif decision is Decision.WAIT:
            source = self.input
            source.data += data
            self.port.idle.stop(self._time_out)
            waiter = Waiter(publish.cost, lambda: source.has_ended, wake=source.changed)
            pacing.queue(publish, self.remote, waiter)
            self._queued = pacing, publish, waiter
        return not self.is_admitted

    async def _wait_for_turn(self, pacing: HttpAdmission, publish: Demand, waiter: Waiter) -> None:
        """Return once the queued publish is admitted. It is dropped only if its client has left."""
        self._queued = None
        self.is_admitted = await waiter.wait()
        if not self.is_admitted:
            pacing.count_abandoned(publish)
            raise Disconnected

    def _refuse(self, response: bytes) -> None:
        self.port.idle.restart(self._time_out)
        if self.stream.send_now(response) < len(response):
            self.input.end()  # The client does not read its responses.

    async def linger(self) -> None:
        """End the output, and drop the input of a client that is still sending."""

        async def drop() -> bool:
            self.input.data.clear()
            return await self.input.fill()

        self.is_dropping = True
        await self.stream.send_eof()
        await linger(drop)


@final
class _Exchange(Exchange):
    #: The status with which to refuse a malformed body, or 0.
    refusal = 0

    def __init__(self, connection: Connection, head: RequestHead) -> None:
        method, target, headers, _ = head
        super().__init__(method, target, headers, connection.remote, connection.port.output)
        connection.scope.reset()
        self.scope = connection.scope
        self.is_admitted = connection.is_admitted
        connection.is_admitted = False
        self._connection = connection
        self._body = body_of(headers)
        self.has_more_body = self._body.has_more
        #: Whether the connection closes after the response.
        self.is_last = head.is_last()

    async def meet_expectation(self) -> None:
        """Leave it to `receive` to ask for a body that is held back, so a refusal saves the upload."""
        if lists(self.headers[b"expect"], b"100-continue"):
            self.awaits_continue = True
            if self.unread_bytes() or not self.has_more_body:
                await self._ask_for_body()

    async def _ask_for_body(self) -> None:
        self.awaits_continue = False
        await self._write_pieces(deque([self._head(100, {})]))

    @override
    def unread_bytes(self) -> int:
        return len(self._connection.input.data)

    @override
    def receive_now(self) -> bytes:
        source = self._connection.input
        try:
            part = self._body.take(source.data)
        except Unparsable as error:
            self.refusal = error.status
            self.is_last = True
            raise Disconnected from None
        self.has_more_body = self._body.has_more
        source.resume()
        return part

    @override
    def _waiting_for_client(self, *, is_input: bool) -> AbstractContextManager[trio.CancelScope]:
        return self._connection.port.traffic.waiting_for(self._connection.stream, is_input=is_input)

    @override
    async def _receive(self) -> bytes:
        source = self._connection.input
        if self.awaits_continue:
            await self._ask_for_body()
        if source.data:
            await trio.lowlevel.checkpoint()
        elif not await source.fill():
            raise Disconnected
        return self.receive_now()

    @override
    def _begin_response(self, headers: Headers, body: bytes) -> bytes:
        if self.awaits_continue and self.has_more_body:
            self.is_last = True  # What follows could be the body or another request.
        if self.is_last or self._connection.port.draining.is_set():
            self.is_last = True
            headers[b"connection"] = b"close"
        data = self._head(self.status, headers) + body
        return data[self._connection.stream.send_now(data) :]

    @override
    async def _write(self, data: bytes) -> None:
        try:
            await self._connection.stream.send_all(data)
        except trio.BrokenResourceError:
            raise Disconnected from None

    def _head(self, status: int, headers: Headers) -> bytes:
        headers[b"date"] = _date(self._connection.port.now_ms() // 1000)
        headers[b"server"] = SERVER
        return encode_head(STATUS_LINES[status], headers)


@lru_cache(maxsize=1)
def _date(second: int) -> bytes:
    return formatdate(second, usegmt=True).encode()
